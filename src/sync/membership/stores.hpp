#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

#include "tutti/membership.hpp"

/// The stores of open_store().
namespace tutti::membership {

/// The limit on the size of a value, since strangers may be able to write to a store.
inline constexpr std::size_t max_value_bytes = 16 << 20;

/// Removes the user and password from the location of a store, so that it can appear in a message.
std::string without_password(std::string_view location);

std::shared_ptr<Store> open_folder_store(const std::string& path);
std::shared_ptr<Store> open_etcd_store(const std::string& location);

}  // namespace tutti::membership
