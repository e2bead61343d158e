#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

#include "tutti/membership.hpp"

/// The stores of open_store().
namespace tutti::membership {

/// No more is read for one key, since others may be able to write to a store.
inline constexpr std::size_t max_value_bytes = 16 << 20;

/// Returns the location of a store as it may appear in a message.
std::string without_password(std::string_view location);

std::shared_ptr<Store> open_folder_store(const std::string& path);
std::shared_ptr<Store> open_etcd_store(const std::string& location);

}  // namespace tutti::membership
