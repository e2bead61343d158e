#include "tutti/join.hpp"

#include <cmath>
#include <memory>

#include "base/error.hpp"
#include "bootstrap/tcp_job.hpp"
#include "session/world.hpp"

namespace tutti {
namespace {

void require_valid(const Rendezvous& rendezvous, const JoinOptions& options) {
  base::require(rendezvous.size > 0 && rendezvous.rank >= 0 && rendezvous.rank < rendezvous.size,
                "join: rank {} of {} processes; expected ranks from 0 to size - 1", rendezvous.rank,
                rendezvous.size);
  base::require(rendezvous.put && rendezvous.get, "join: the functions `put` and `get` must be set");
  base::require(options.timeout >= 0 && std::isfinite(options.timeout),
                "join: the time limit is {} s; expected a positive number, or 0", options.timeout);
}

}  // namespace

Communicator join(const Rendezvous& rendezvous, const JoinOptions& options) {
  require_valid(rendezvous, options);
  const base::Log log(base::Level::warning, fmt::format("rank {} of {}", rendezvous.rank, rendezvous.size));
  const std::unique_ptr<bootstrap::Job> job = bootstrap::join_job(rendezvous, options, log);
  return make_world(*job, {.timeout = Seconds(options.timeout), .uses_gpus = false});
}

}  // namespace tutti
