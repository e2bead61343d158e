// The part of CommunicatorState that finds out which ranks share a node and a site, and sets up shared
// memory and the communicators of the levels.
#include <algorithm>
#include <array>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "collectives/aligned_bytes.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::collectives {

using schedule::Collective;

namespace {

/// Allgathers one fixed-size array per rank.
template <class Array>
std::vector<Array> allgather_arrays(CommunicatorState& communicator, const Array& own, DType type,
                                    std::string_view name) {
  std::vector<Array> all(static_cast<std::size_t>(communicator.size()));
  communicator.run({.collective = Collective::allgather,
                    .input = own.data(),
                    .output = all.data(),
                    .count = own.size(),
                    .type = type,
                    .name = name});
  return all;
}

}  // namespace

transport::LocalRank CommunicatorState::place() {
  const auto gather = [this](const transport::SetupRecord& own) {
    return allgather_arrays(*this, own, DType::u8, "shared memory");
  };
  return {.rank = rank(), .ranks = size(), .gather = gather};
}

void CommunicatorState::lay_out(std::shared_ptr<transport::SharedMemoryFactory> memory_factory,
                                std::int32_t node_index, std::int32_t site_index) {
  find_layout(std::move(memory_factory), node_index, site_index);
  connect_mailbox();
}

void CommunicatorState::find_layout(std::shared_ptr<transport::SharedMemoryFactory> memory_factory,
                                    std::int32_t node_index, std::int32_t site_index) {
  memory_factory_ = std::move(memory_factory);
  node_index_ = node_index;
  site_index_ = site_index;
  laid_out_ = true;
  const std::array own{node_index, site_index, runtime_->cache};
  const auto places = size() > 1 ? allgather_arrays(*this, own, DType::i32, "layout") : std::vector(1, own);
  std::vector<std::int32_t> site_indices;
  std::vector<std::int32_t> caches;
  for (const auto& [node, site, cache] : places) {
    caches.push_back(cache);
    node_indices_.push_back(node);
    site_indices.push_back(site);
  }
  topology_ = topology_of(node_indices_, site_indices);
  call_trees_.clear();
  if (size() == 1) return;
  if (topology_.nodes() > 1)
    p2p_.selector().set_remote(runtime_->slowest_link(topology_.sites), topology_.consecutive_ranks());
  if (memory_factory_ && topology_.nodes() == 1) shm_.open(*memory_factory_, place(), caches);
  if (topology_.has_levels()) connect_levels();
  if (runtime_->profile) selector_.use_profile(*runtime_->profile, topology_);
  logs_choices_ = runtime_->log.is_enabled(base::Level::info);
  for (const Stage& stage : stages_) {
    if (stage.communicator) stage.communicator->logs_choices_ = logs_choices_;
  }
}

/// On several nodes, messages use the inboxes of the node's first stage, which sends none itself.
void CommunicatorState::connect_mailbox() {
  if (shm_.group()) return mailbox_->use_shared_memory(shm_.group(), all_ranks(size()));
  if (stages_.empty() || !stages_.front().communicator) return;
  const auto& [node, ranks] = stages_.front();
  if (node->shm_.group()) mailbox_->use_shared_memory(node->shm_.group(), ranks);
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

/// Creates a communicator for each stage of the hierarchical backend. Splitting is collective, so a rank that
/// is not in a stage creates a singleton communicator and discards it.
void CommunicatorState::connect_levels() {
  const Levels levels = levels_of(topology_, rank());
  const std::size_t top = topology_.inner.size();
  stages_.resize(2 * top + 1);
  for (std::size_t level = 0; level <= top; ++level) {
    if (level >= levels.size()) {
      create_internal_part({rank()}, *this);
      continue;
    }
    const std::vector<Rank>& ranks = levels[level].ranks;
    stages_[level] = {create_internal_part(ranks, *this), ranks};
    if (level == top)
      stages_[top].communicator->p2p_.selector().set_remote(runtime_->slowest_link(topology_.sites));
  }
  for (std::size_t level = 0; level < std::min(top, levels.size()); ++level) connect_inner_level(level);
  std::vector<BackendContext*> communicators;
  for (const Stage& stage : stages_) communicators.push_back(stage.communicator.get());
  hierarchical_.connect(communicators, HierarchicalBackend::segment_bytes_for(p2p_.selector(), topology_));
}

/// Duplicates a level's reduce-scatter communicator for the allgather phase, and sets up shared memory or
/// link costs for both.
void CommunicatorState::connect_inner_level(std::size_t level) {
  CommunicatorState& down = *stages_[level].communicator;
  Stage& way_up = stages_[stages_.size() - 1 - level];
  way_up = {down.create_internal_part(all_ranks(down.size()), *this), stages_[level].ranks};
  CommunicatorState& up = *way_up.communicator;
  for (CommunicatorState* const part : {&down, &up}) {
    if (!topology_.inner[level].is_of_nodes) {
      part->p2p_.selector().set_remote(runtime_->link_between_nodes());
      continue;
    }
    part->find_layout(memory_factory_, node_index_, site_index_);
    if (part->shm_group() != nullptr) detector_.post_to_node(*part->shm_group());
  }
  if (down.shm_group() != nullptr && up.shm_group() != nullptr)
    up.shm_group()->share_heap_of(*down.shm_group());
}

std::shared_ptr<std::byte> CommunicatorState::allocate(std::size_t bytes) {
  check_alive("allocate");
  base::require(bytes <= std::size_t{1} << 43U, "allocate: {} bytes exceed the limit of 8 TiB", bytes);
  if (topology_.has_levels() && topology_.largest() > 1) return allocate_over_nodes(bytes);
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
  std::byte* const data = group->heap().add(memory_factory_->allocate(place(), part, 0));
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
    memory = stages_.front().communicator->allocate(bytes);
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
