#include "collectives/mailbox/buffer_claims.hpp"

#include <iterator>

namespace tutti::collectives {

bool BufferClaims::clear(std::span<const std::byte> buffer) {
  if (claims_.empty() || buffer.empty()) return false;
  bool has_deferred = false;
  auto after = claims_.lower_bound(buffer.data() + buffer.size());
  while (after != claims_.begin()) {
    const auto claim = std::prev(after);
    if (claim->second.end <= buffer.data()) break;
    if (const auto older = claim->second.request.lock(); older && !older->is_reported) {
      Matcher::defer(*older);
      has_deferred = true;
    }
    if (claim->first == buffer.data()) break;  // add() can use it again
    after = claims_.erase(claim);
  }
  return has_deferred;
}

void BufferClaims::add(const std::shared_ptr<ReceiveRequest>& request) {
  if (request->data.empty()) return;
  if (claims_.size() >= next_sweep_) {
    std::erase_if(claims_, [](const auto& claim) { return claim.second.request.expired(); });
    next_sweep_ = 2 * claims_.size() + 256;
  }
  claims_.insert_or_assign(request->data.data(), Claim{request->data.data() + request->data.size(), request});
}

}  // namespace tutti::collectives
