// The part of CommunicatorState that finds out which ranks share a node, and sets up shared memory between
// them.
#include <algorithm>
#include <mutex>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "collectives/aligned_bytes.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::collectives {

using schedule::Collective;

transport::LocalRank CommunicatorState::place() {
  const auto gather = [this](const transport::SetupRecord& own) {
    std::vector<transport::SetupRecord> all(static_cast<std::size_t>(size()));
    run({.collective = Collective::allgather,
         .input = own.data(),
         .output = all.data(),
         .count = own.size(),
         .type = DType::u8,
         .name = "shared memory"});
    return all;
  };
  return {.rank = rank(), .ranks = size(), .gather = gather};
}

void CommunicatorState::lay_out(std::shared_ptr<transport::SharedMemoryFactory> memory_factory,
                                std::int32_t node_index) {
  memory_factory_ = std::move(memory_factory);
  node_index_ = node_index;
  laid_out_ = true;
  node_indices_ = size() == 1 ? std::vector{node_index} : allgather_int(node_index, "layout");
  topology_ = topology_of(node_indices_);
  if (size() == 1) return;
  p2p_.selector().set_remote(topology_.nodes() > 1, topology_.consecutive_ranks());
  if (memory_factory_ && topology_.nodes() == 1) shm_.open(*memory_factory_, place());
  if (memory_factory_ && topology_.has_rails()) connect_nodes();
  if (runtime_->profile) selector_.use_profile(*runtime_->profile, topology_.nodes());
}

NetworkInfo CommunicatorState::network() const {
  NetworkInfo info = runtime_->network;
  const std::vector<std::string> of_job = std::exchange(info.hosts, {});
  for (const std::int32_t node : node_indices_) {
    const auto index = static_cast<std::size_t>(node);
    info.hosts.push_back(index < of_job.size() ? of_job[index] : "unknown");
  }
  if (topology_.nodes() == 1) info.interface = info.address = "";
  return info;
}

/// Creates the communicators of this rank's node and rail, for the hierarchical backend.
void CommunicatorState::connect_nodes() {
  const auto node_part = create_part(topology_.node_of, rank(), true);
  const auto rail = create_part(topology_.local_rank_of, rank(), true);
  rail->p2p_.selector().set_remote(true);
  node_part->lay_out(memory_factory_, node_index_);
  // The hierarchical backend is used only if the ranks of every node share memory.
  const bool shares = node_part->size() == 1 || node_part->shm_group() != nullptr;
  const auto sharing = allgather_int(shares ? 1 : 0, "sharing");
  if (std::ranges::find(sharing, 0) != sharing.end()) return;
  node_comm_ = node_part;
  rail_comm_ = rail;
  detector_.post_to_node(node_comm_->shm_group());
  hierarchical_.connect(*node_comm_, *rail_comm_, HierarchicalBackend::segment_bytes_for(p2p_.selector()));
}

std::shared_ptr<std::byte> CommunicatorState::allocate(std::size_t bytes) {
  check_alive("allocate");
  base::require(bytes <= std::size_t{1} << 43U, "allocate: {} bytes exceed the limit of 8 TiB", bytes);
  if (hierarchical_.connected()) return allocate_over_nodes(bytes);
  require_same_bytes(bytes);
  const std::shared_ptr<shm::Group>& group = shm_.group();
  if (!group) {
    auto memory = std::make_shared<AlignedBytes>(bytes);
    std::fill_n(memory->data(), bytes, std::byte{0});
    return {memory, memory->data()};
  }
  // Buffers that all ranks have released are unmapped on every rank before the new one is allocated. The
  // gather makes sure of that.
  group->heap().unmap_released();
  place().gather({});
  const std::size_t part = (bytes + shm::SymmetricHeap::header_bytes + 4095) / 4096 * 4096;
  std::byte* const data = group->heap().add(memory_factory_->allocate(place(), part));
  return {data, [group, process = process_](std::byte* buffer) {
            if (!process.is_inherited()) group->heap().release(buffer);
          }};
}

void CommunicatorState::require_same_bytes(std::uint64_t bytes) {
  std::vector<std::uint64_t> all(static_cast<std::size_t>(size()));
  run({.collective = Collective::allgather,
       .input = &bytes,
       .output = all.data(),
       .count = 1,
       .type = DType::u64,
       .name = "allocate"});
  for (Rank r = 0; r < size(); ++r) {
    if (const std::uint64_t theirs = all[static_cast<std::size_t>(r)]; theirs != all[0]) {
      base::fail<MismatchError>(
          "allocate: {} bytes on {}, but {} bytes on {}; call allocate with the same size on every rank",
          all[0], transport_->describe(0), theirs, transport_->describe(r));
    }
  }
}

/// Allocates on each node separately. If this fails on one node, it fails on all ranks.
std::shared_ptr<std::byte> CommunicatorState::allocate_over_nodes(std::size_t bytes) {
  // Pending operations start collectives on the communicators of the nodes. Ranks would start these and the
  // allocation in different orders, so pending operations are completed first.
  for (const auto& [sequence, pending] : unfinished_) {
    while (!ProgressEngine::test(*pending)) std::this_thread::yield();
  }
  require_same_bytes(bytes);
  std::shared_ptr<std::byte> memory;
  std::exception_ptr problem;
  try {
    memory = node_comm_->allocate(bytes);
  } catch (const SystemError&) {
    problem = std::current_exception();
  }
  const std::vector<std::int32_t> worked = allgather_int(problem ? 0 : 1, "allocated");
  const auto failed = std::ranges::find(worked, 0);
  if (failed == worked.end()) return memory;
  const auto whose = static_cast<Rank>(failed - worked.begin());
  if (problem) std::rethrow_exception(problem);
  base::fail<base::PeerSystemError>(
      "allocate: cannot reserve {} bytes of shared memory on the node of {}; see the message of that rank",
      bytes, transport_->describe(whose));
}

}  // namespace tutti::collectives
