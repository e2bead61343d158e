#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

#include "base/options.hpp"
#include "net/handshake.hpp"
#include "tutti/membership.hpp"

/// The stores of open_store().
namespace tutti::membership {

/// The limit on the size of a value, since strangers may be able to write to a store.
inline constexpr std::size_t max_value_bytes = 16 << 20;

/// A store of open_store(). Any other store belongs to the program, which is responsible for who can use it.
class BuiltInStore : public Store {
 public:
  /// Whether other users can neither read nor write values.
  virtual bool is_private() const = 0;
};

/// Returns the credentials of a process that uses this store. Throws InvalidArgument.
net::Credentials credentials_for(const Store& store, const base::NetworkOptions& options);

/// Removes the user and password from the location of a store, so that it can appear in a message.
std::string without_password(std::string_view location);

std::shared_ptr<Store> open_folder_store(const std::string& path);
std::shared_ptr<Store> open_etcd_store(const std::string& location);

}  // namespace tutti::membership
