// Blocks run one after the other, and the warps of a block take turns from barrier to barrier, both in random
// order. A warp decodes each instruction once and applies it to all of its active lanes.
#include "gpu/ptx/execution.hpp"

#include <algorithm>
#include <bit>
#include <cstring>
#include <map>
#include <numeric>
#include <string_view>

#include "base/error.hpp"
#include "base/random.hpp"

namespace tutti::ptx {

namespace {

using cuda::warp_lanes;

using LaneMask = std::uint32_t;
constexpr LaneMask all_lanes = ~LaneMask{0};

/// The initial contents of shared memory and registers, so that a missing initialization changes results.
constexpr std::uint8_t poison = 0xA7;

template <class Visit>
void for_each_lane(LaneMask lanes, const Visit& visit) {
  for (; lanes != 0; lanes &= lanes - 1) visit(static_cast<std::size_t>(std::countr_zero(lanes)));
}

[[noreturn]] void fail_at(const Instruction& instruction, std::string_view problem) {
  base::fail<SystemError>("{} at `{}`", problem, instruction.text);
}

/// Copies 1, 2, 4 or 8 bytes. Constant sizes avoid a call of memcpy for each lane.
void copy_scalar(void* to, const void* from, std::size_t bytes) {
  switch (bytes) {
    case 1: std::memcpy(to, from, 1); break;
    case 2: std::memcpy(to, from, 2); break;
    case 4: std::memcpy(to, from, 4); break;
    default: std::memcpy(to, from, 8);
  }
}

/// The state spaces of a launch. It checks every access.
class Memory {
 public:
  Memory(const Kernel& kernel, std::span<std::byte> parameter, const FindAllocation& find_allocation)
      : parameter_(parameter), shared_(kernel.shared_bytes), find_allocation_(find_allocation) {}

  void begin_block() { std::ranges::fill(shared_, std::byte{poison}); }

  /// Returns the host's address of the `bytes` that an instruction accesses. `bytes` is a power of two.
  std::byte* resolve(const Instruction& instruction, std::uint64_t base, std::size_t bytes) {
    std::uint64_t address = base + static_cast<std::uint64_t>(instruction.offset);
    if ((address & (bytes - 1)) != 0) fail_at(instruction, "misaligned address");
    std::span<std::byte> region = parameter_;
    if (instruction.space == StateSpace::shared) {
      region = shared_;
      address = static_cast<std::uint32_t>(address);  // shared addresses are kept in 32-bit registers
    } else if (instruction.space == StateSpace::global) {
      if (offset_in(recent_, address) >= recent_.size()) recent_ = allocation_at(address);
      region = recent_;
      address = offset_in(region, address);
    }
    if (address >= region.size() || bytes > region.size() - address) fail_at(instruction, "illegal address");
    return region.data() + address;
  }

 private:
  static std::uint64_t offset_in(std::span<std::byte> region, std::uint64_t address) {
    return address - reinterpret_cast<std::uintptr_t>(region.data());
  }

  std::span<std::byte> allocation_at(std::uint64_t address) const {
    return find_allocation_(std::bit_cast<const void*>(address));
  }

  std::span<std::byte> parameter_;
  std::vector<std::byte> shared_;
  const FindAllocation& find_allocation_;
  std::span<std::byte> recent_;  ///< the allocation of the last global access
};

/// Lanes that have diverged at a branch are kept in groups, by their next instruction. The group that is
/// furthest behind in the code runs first, so it catches up with the others and merges with them. At a
/// shuffle, vote or barrier, a group waits until the whole warp has arrived.
class Warp {
 public:
  Warp(const Kernel& kernel, Memory& memory, std::span<Lanes> registers)
      : kernel_(kernel), memory_(memory), registers_(registers) {}

  /// Runs until all lanes have reached a barrier, which it returns, or have exited, and then returns null.
  const Instruction* run_to_barrier() {
    while (!ready_.empty()) {
      const auto [start, lanes] = *ready_.begin();
      ready_.erase(ready_.begin());
      if (const Instruction* const barrier = run_group(start, lanes)) return barrier;
    }
    if (arrived_ != 0) fail_at(*meeting_point_, "some lanes of a warp have exited while others wait");
    return nullptr;
  }

 private:
  /// Runs a group of lanes until it branches, waits or catches up with another group. Returns the barrier if
  /// the group was the last one to arrive at one.
  const Instruction* run_group(std::size_t pc, LaneMask lanes) {
    const std::size_t next_group = ready_.empty() ? kernel_.code.size() : ready_.begin()->first;
    for (; pc != next_group; ++pc) {
      const Instruction& instruction = kernel_.code[pc];
      const LaneMask active = instruction.has_guard ? lanes & guarded_lanes(instruction) : lanes;
      if (active == 0) continue;
      switch (instruction.opcode) {
        case Opcode::compute: compute(instruction, active); break;
        case Opcode::unpack: unpack(instruction, active); break;
        case Opcode::load: load(instruction, active); break;
        case Opcode::store: store(instruction, active); break;
        case Opcode::atomic_add: atomic_add(instruction, active); break;
        case Opcode::branch: schedule(instruction.target, active); [[fallthrough]];
        case Opcode::exit: schedule(pc + 1, lanes & ~active); return nullptr;
        case Opcode::shuffle_xor:
        case Opcode::ballot:
        case Opcode::barrier: schedule(pc + 1, lanes & ~active); return arrive(pc, active);
      }
    }
    schedule(pc, lanes);
    return nullptr;
  }

  void schedule(std::size_t pc, LaneMask lanes) {
    if (lanes == 0) return;
    if (pc >= kernel_.code.size()) throw SystemError("the kernel runs past its last instruction");
    ready_[pc] |= lanes;
  }

  /// Lets lanes wait at a shuffle, vote or barrier. The last ones execute it for the whole warp.
  const Instruction* arrive(std::size_t pc, LaneMask lanes) {
    const Instruction& instruction = kernel_.code[pc];
    if (arrived_ != 0 && meeting_point_ != &instruction)
      fail_at(instruction, "the lanes of a warp wait at different instructions");
    meeting_point_ = &instruction;
    arrived_ |= lanes;
    if (arrived_ != all_lanes) return nullptr;
    arrived_ = 0;
    schedule(pc + 1, all_lanes);
    if (instruction.opcode == Opcode::barrier) return &instruction;
    require_in_all_lanes(instruction, instruction.sources.back(), all_lanes);  // the member mask
    if (instruction.opcode == Opcode::shuffle_xor)
      shuffle_xor(instruction);
    else
      destination(instruction).fill(true_lanes(instruction.sources[0]));
    return nullptr;
  }

  const Lanes& read(Operand operand) const {
    return operand.is_constant ? kernel_.constants[operand.index] : registers_[operand.index];
  }

  Lanes& destination(const Instruction& instruction, std::size_t position = 0) {
    return registers_[instruction.destinations[position].index];
  }

  LaneMask true_lanes(Operand predicate) const {
    const Lanes& values = read(predicate);
    LaneMask lanes = 0;
    for (unsigned lane = 0; lane < warp_lanes; ++lane)
      lanes |= static_cast<LaneMask>(values[lane] & 1U) << lane;
    return lanes;
  }

  LaneMask guarded_lanes(const Instruction& instruction) const {
    return instruction.guard_value ? true_lanes(instruction.guard) : ~true_lanes(instruction.guard);
  }

  void require_in_all_lanes(const Instruction& instruction, Operand operand, std::uint32_t expected) const {
    for (const std::uint64_t value : read(operand)) {
      if (static_cast<std::uint32_t>(value) != expected)
        fail_at(instruction, "only operations of whole warps are implemented");
    }
  }

  void compute(const Instruction& instruction, LaneMask active) {
    Sources sources;
    sources.fill(registers_.data());
    for (std::size_t i = 0; i < instruction.sources.size(); ++i) sources[i] = &read(instruction.sources[i]);
    Lanes& result = destination(instruction);
    if (active == all_lanes) return instruction.operation(result, sources);
    Lanes computed;
    instruction.operation(computed, sources);
    for_each_lane(active, [&](std::size_t lane) { result[lane] = computed[lane]; });
  }

  void unpack(const Instruction& instruction, LaneMask active) {
    const Lanes& packed = read(instruction.sources[0]);
    const std::size_t parts = instruction.destinations.size();
    for (std::size_t i = 0; i < parts; ++i) {
      Lanes& part = destination(instruction, i);
      const std::size_t shift = i * instruction.type.bits / parts;
      for_each_lane(active, [&](std::size_t lane) { part[lane] = packed[lane] >> shift; });
    }
  }

  void load(const Instruction& instruction, LaneMask active) {
    const Lanes& bases = read(instruction.sources[0]);
    const Type type = instruction.type;
    const std::size_t bytes = type.bits / 8;
    const std::size_t count = instruction.destinations.size();
    for_each_lane(active, [&](std::size_t lane) {
      const std::byte* const from = memory_.resolve(instruction, bases[lane], count * bytes);
      for (std::size_t i = 0; i < count; ++i) {
        std::uint64_t value = 0;
        copy_scalar(&value, from + i * bytes, bytes);
        destination(instruction, i)[lane] = type.extend(value);
      }
    });
  }

  void store(const Instruction& instruction, LaneMask active) {
    const Lanes& bases = read(instruction.sources[0]);
    const std::size_t bytes = instruction.type.bits / 8;
    const std::size_t count = instruction.sources.size() - 1;
    for_each_lane(active, [&](std::size_t lane) {
      std::byte* const to = memory_.resolve(instruction, bases[lane], count * bytes);
      for (std::size_t i = 0; i < count; ++i)
        copy_scalar(to + i * bytes, &read(instruction.sources[1 + i])[lane], bytes);
    });
  }

  void atomic_add(const Instruction& instruction, LaneMask active) {
    const std::size_t bytes = instruction.type.bits / 8;
    for_each_lane(active, [&](std::size_t lane) {
      std::byte* const target = memory_.resolve(instruction, read(instruction.sources[0])[lane], bytes);
      std::uint64_t before = 0;
      copy_scalar(&before, target, bytes);
      const std::uint64_t after = before + read(instruction.sources[1])[lane];
      copy_scalar(target, &after, bytes);
      destination(instruction)[lane] = before;
    });
  }

  /// Executes `shfl.sync.bfly result[|in_range], value, lane_mask, last_lane, member_mask`.
  void shuffle_xor(const Instruction& instruction) {
    require_in_all_lanes(instruction, instruction.sources[2], warp_lanes - 1);
    const Lanes values = read(instruction.sources[0]);  // a copy, since the result may replace them
    const Lanes& lane_masks = read(instruction.sources[1]);
    for (std::size_t lane = 0; lane < warp_lanes; ++lane)
      destination(instruction)[lane] = values[(lane ^ lane_masks[lane]) % warp_lanes];
    if (instruction.destinations.size() > 1) destination(instruction, 1).fill(1);
  }

  const Kernel& kernel_;
  Memory& memory_;
  std::span<Lanes> registers_;
  std::map<std::size_t, LaneMask> ready_{{0, all_lanes}};  ///< groups that can run, by their next instruction
  LaneMask arrived_ = 0;                                   ///< lanes that wait at `meeting_point_`
  const Instruction* meeting_point_ = nullptr;
};

std::vector<unsigned> random_order(unsigned count, base::Random& random) {
  std::vector<unsigned> order(count);
  std::iota(order.begin(), order.end(), 0U);
  for (unsigned left = count; left > 1; --left) std::swap(order[left - 1], order[random.below(left)]);
  return order;
}

/// Returns room for registers. It is reused, because allocating it would take longer than most launches.
std::span<Lanes> register_file(std::size_t registers) {
  thread_local std::vector<Lanes> file;
  Lanes poisoned;
  std::memset(poisoned.data(), poison, sizeof poisoned);
  if (file.size() < registers) file.resize(registers, poisoned);
  return file;
}

void run_block(const Kernel& kernel, const Launch& launch, unsigned block, Memory& memory,
               base::Random& random) {
  const unsigned warp_count = launch.threads / warp_lanes;
  const std::span<Lanes> file = register_file(warp_count * kernel.registers);
  std::vector<Warp> warps;
  for (unsigned warp = 0; warp < warp_count; ++warp) {
    const std::span<Lanes> registers = file.subspan(warp * kernel.registers, kernel.registers);
    std::iota(registers[thread_index].begin(), registers[thread_index].end(), warp * warp_lanes);
    registers[block_size].fill(launch.threads);
    registers[block_index].fill(block);
    registers[grid_size].fill(launch.blocks);
    warps.emplace_back(kernel, memory, registers);
  }
  memory.begin_block();

  std::vector<const Instruction*> barriers(warp_count);
  do {
    for (const unsigned warp : random_order(warp_count, random))
      barriers[warp] = warps[warp].run_to_barrier();
    for (const Instruction* const barrier : barriers) {
      if (barrier != barriers[0])
        fail_at(barrier != nullptr ? *barrier : *barriers[0], "only some warps of a block wait");
    }
  } while (barriers[0] != nullptr);
}

}  // namespace

void execute(const Kernel& kernel, Launch& launch, const FindAllocation& find_allocation) {
  Memory memory(kernel, launch.parameter, find_allocation);
  base::Random random(launch.seed);
  for (const unsigned block : random_order(launch.blocks, random))
    run_block(kernel, launch, block, memory, random);
}

}  // namespace tutti::ptx
