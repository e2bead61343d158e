#pragma once

#include <memory>
#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>

#include "tutti/membership.hpp"

namespace tutti::pytorch {

/// Returns a store of PyTorch as one for a Membership. `host` is that of Store::host().
std::shared_ptr<Store> adapt_store(c10::intrusive_ptr<c10d::Store> store, std::string host);

}  // namespace tutti::pytorch
