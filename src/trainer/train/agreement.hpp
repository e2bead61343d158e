#pragma once

#include <cstdint>
#include <exception>
#include <functional>
#include <new>
#include <span>
#include <string>

#include "base/error.hpp"
#include "base/file.hpp"
#include "data/dataset.hpp"
#include "train/options.hpp"
#include "tutti/communicator.hpp"

namespace tutti::train {

/// Makes an error of one rank an error of all ranks, so that none waits for a rank that has given up.
/// `complaint` is the message of this rank, or empty if it has no error. If any rank has one, throws
/// base::AgreedError with the message of the first such rank, on every rank. Collective.
void agree_on_error(Communicator& world, const std::string& complaint);

/// Runs `body`, which may fail on some ranks only, for example because a file is missing there. Then agrees
/// on the outcome as agree_on_error() does. `body` must not communicate. Collective.
template <class Body>
void agreed(Communicator& world, const Body& body) {
  std::string complaint;
  try {
    body();
  } catch (const std::bad_alloc&) {
    complaint = "out of memory; use a smaller model, batch or data set, or fewer ranks on each node";
  } catch (const std::exception& error) {
    complaint = error.what();
    if (complaint.empty()) complaint = "unknown error";
  }
  agree_on_error(world, complaint);
}

/// Returns the lowest rank on which `condition` is true, or the number of ranks if there is none. Collective.
Rank lowest_rank_with(Communicator& world, bool condition);

inline bool on_any_rank(Communicator& world, bool condition) {
  return lowest_rank_with(world, condition) < world.size();
}

/// Returns the text of rank `root` on every rank. Collective.
std::string broadcast_text(Communicator& world, std::string text, Rank root = 0);

/// Compares the options. Ranks with different ones could wait for each other forever, or compute wrong
/// results.
void require_same_options(Communicator& world, const TrainOptions& options);

/// Compares the contents of the data. `path` names them in the error.
void require_same_data(Communicator& world, const std::string& path, const data::Split& data);

/// Returns a checksum of the parameters. verify_replicas() compares it across ranks.
std::uint64_t hash_of_parameters(std::span<const float> parameters);

/// Compares the parameters. Returns their hash. The error names the ranks that differ from rank 0.
std::uint64_t verify_replicas(Communicator& world, std::span<const float> parameters);

/// Does the same for `count` parameters that are not in one array: `read` passes them on, piece by piece.
std::uint64_t verify_replicas(Communicator& world, std::size_t count,
                              const std::function<void(const base::ByteWriter&)>& read);

}  // namespace tutti::train
