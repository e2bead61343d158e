#include "tutti/membership.hpp"

#include <utility>

#include "base/error.hpp"
#include "membership/member.hpp"
#include "membership/stores.hpp"

namespace tutti {

Store::~Store() = default;

std::vector<std::optional<std::string>> Store::find_all(std::span<const std::string> keys) {
  std::vector<std::optional<std::string>> values;
  for (const std::string& key : keys) values.push_back(find(key));
  return values;
}

net::Credentials membership::credentials_for(const Store& store, const base::NetworkOptions& options) {
  const auto* const built_in = dynamic_cast<const BuiltInStore*>(&store);
  return built_in != nullptr && !built_in->is_private() ? net::Credentials::create_with_secret(options)
                                                        : net::Credentials::create(options);
}

std::string membership::without_password(std::string_view location) {
  const std::size_t scheme = location.find("://");
  const std::size_t at = location.rfind('@');
  if (scheme == std::string_view::npos || at == std::string_view::npos || at < scheme)
    return std::string(location);
  return fmt::format("{}{}", location.substr(0, scheme + 3), location.substr(at + 1));
}

std::shared_ptr<Store> open_store(const std::string& location) {
  if (location.starts_with("etcd://") || location.starts_with("etcds://"))
    return membership::open_etcd_store(location);
  base::require(
      !location.empty() && location.find("://") == std::string::npos,
      "invalid store '{}': expected a directory, etcd://HOST:PORT/PREFIX or etcds://HOST:PORT/PREFIX",
      membership::without_password(location));
  return membership::open_folder_store(location);
}

Membership::Membership(std::shared_ptr<Store> store, const MembershipOptions& options)
    : member_(std::make_unique<membership::Member>(std::move(store), options)) {}

Membership::~Membership() {
  if (member_->process().is_inherited()) base::leak(member_);
}

void Membership::add_identity(std::string_view lines) {
  member_->process().require_owner("Membership::add_identity");
  member_->add_identity(lines);
}

void Membership::set_site_size(Rank ranks) {
  member_->process().require_owner("Membership::set_site_size");
  member_->activity().update([ranks](membership::Activity& own) { own.ranks = ranks; });
}

bool Membership::run(const std::uint64_t& step, const std::function<bool(Communicator&)>& train) {
  while (Communicator* const group = next(step)) {
    try {
      if (!train(*group)) continue;
      member_->process().require_owner("Membership::run");
      if (member_->end(true, step)) return true;
    } catch (const Error& error) {
      if (!membership::is_failure_of_peer(error, rank())) throw;
      member_->note_error(error);
    }
  }
  return false;
}

Communicator* Membership::next(std::uint64_t step) {
  member_->process().require_owner("Membership::next");
  return member_->next(step);
}

bool Membership::someone_waits() {
  return member_->someone_waits();
}

bool Membership::end(bool is_complete) {
  member_->process().require_owner("Membership::end");
  return member_->end(is_complete, member_->step());
}

bool Membership::is_complete() const {
  return member_->status().is_complete;
}

bool Membership::has_left() const {
  return member_->status().has_left;
}

void Membership::abort(std::string_view reason) {
  member_->process().require_owner("Membership::abort");
  member_->abort(reason);
}

Rank Membership::rank() const {
  return member_->status().rank;
}

Rank Membership::size() const {
  return member_->status().size;
}

std::uint64_t Membership::generation() const {
  return member_->status().generation;
}

const std::string& Membership::change() const {
  return member_->status().change;
}

}  // namespace tutti
