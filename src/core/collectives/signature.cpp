#include "collectives/signature.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cstring>

#include "base/random.hpp"

namespace tutti::collectives {
namespace {

/// The words of a signature: collective, type, op and root; the count; a hash of the other arguments; a hash
/// of all earlier calls; the first characters of the name.
enum Word : std::size_t { word_kind, word_count, word_rest, word_history, word_name };

/// Characters of the name that fit into the two remaining words. They are only used in error messages.
constexpr std::size_t shown_name = 16;

/// Stands for the op in the signature of a collective that only copies.
constexpr std::uint64_t no_op = 0xff;
constexpr std::uint64_t custom_op_code = 0xfe;

/// Returns two bytes: the op and, for error messages, the element size of a custom op if it fits.
std::uint64_t op_field_of(const Call& call) {
  if (const CustomOp* const op = call.custom_op)
    return custom_op_code << 8U | (op->element_bytes <= 0xff ? op->element_bytes : 0);
  return (schedule::is_reduction(call.collective) ? static_cast<std::uint64_t>(call.op) : no_op) << 8U;
}

std::string describe_op(std::uint64_t op, std::uint64_t element_bytes) {
  if (op == no_op) return {};
  if (op != custom_op_code) return fmt::format(" {}", name_of(static_cast<Op>(op)));
  return element_bytes == 0 ? " custom" : fmt::format(" custom ({}-byte operands)", element_bytes);
}

/// Hashes eight characters at a time, because every call hashes its name.
std::uint64_t hash_of(std::string_view text, std::uint64_t hash) {
  for (; text.size() >= 8; text.remove_prefix(8)) {
    std::uint64_t word = 0;
    std::memcpy(&word, text.data(), 8);
    hash = base::mix(hash ^ word);
  }
  std::uint64_t rest = text.size() << 56U;
  for (std::size_t i = 0; i < text.size(); ++i)
    rest |= static_cast<std::uint64_t>(static_cast<std::uint8_t>(text[i])) << 8 * i;
  return base::mix(hash ^ rest);
}

}  // namespace

transport::Signature signature_of(const Call& call) {
  transport::Signature signature;
  signature.words[word_kind] = static_cast<std::uint64_t>(call.collective) << 56U |
                               static_cast<std::uint64_t>(call.type) << 48U | op_field_of(call) << 32U |
                               static_cast<std::uint32_t>(call.root);
  signature.words[word_count] = call.count;
  std::uint64_t rest =
      base::mix(std::bit_cast<std::uint64_t>(call.prescale) + static_cast<std::uint64_t>(call.order));
  for (const std::size_t count : call.counts) rest = base::mix(rest ^ count);
  if (const CustomOp* const op = call.custom_op)
    rest = base::mix(rest ^ (2 * op->element_bytes + (op->is_commutative ? 1 : 0)));
  if (call.on_device) rest = base::mix(rest ^ 0x6465766963650001ULL);
  if (call.launches_first) rest = base::mix(rest + 1);
  if (call.parent_signature != 0) rest = base::mix(rest ^ call.parent_signature);
  if (const AlgorithmChoice& choice = call.algorithm; !choice.automatic()) {
    rest = hash_of(choice.algorithm != nullptr ? choice.algorithm->name : choice.backend, rest + 1);
    rest = base::mix(rest ^ choice.segment_bytes ^ std::uint64_t{choice.radix} << 48U) + choice.in_flight;
  }
  signature.words[word_rest] = hash_of(call.name, rest);
  const std::string_view name = call.name.substr(0, shown_name);
  if (!name.empty()) std::memcpy(&signature.words[word_name], name.data(), name.size());
  if (call.program_call == nullptr) return signature;
  const std::uint64_t part = hash_of(signature);
  signature = call.program_call->signature;
  // Error messages print the upper 32 bits, so keep those of the user's call.
  signature.words[word_rest] ^= base::mix(part ^ hash_of(signature)) >> 32U;
  return signature;
}

std::uint32_t shown_number(const Call& call, std::uint32_t sequence) {
  return call.program_call != nullptr ? call.program_call->sequence : sequence;
}

std::uint32_t CallLog::add(const Call& call, transport::Signature& signature) {
  signature = signature_of(call);
  signature.words[word_history] = history_;
  history_ = base::mix(history_ * 0x9e3779b97f4a7c15ULL ^ hash_of(signature));
  const std::uint32_t sequence = next_.load(std::memory_order_relaxed);
  owned_->store(sequence, signature);
  next_.store(sequence + 1, std::memory_order_release);
  return sequence;
}

void CallLog::Ring::store(std::uint32_t sequence, const transport::Signature& signature) {
  Entry& entry = entries[sequence & (size() - 1)];
  // A reader of the new words must also see that the old entry has expired. Pairs with the fence in at().
  std::atomic_thread_fence(std::memory_order_release);
  for (std::size_t i = 0; i < signature.words.size(); ++i)
    entry.words[i].store(signature.words[i], std::memory_order_relaxed);
}

void CallLog::keep_from(std::uint32_t oldest) {
  if (next() - oldest + transport::sequence_window <= owned_->size()) return;
  auto larger = std::make_unique<Ring>(Ring{std::vector<Entry>(std::size_t{2} * owned_->size()), oldest});
  for (std::uint32_t sequence = oldest; sequence != next(); ++sequence) larger->store(sequence, at(sequence));
  larger->previous = std::move(owned_);
  owned_ = std::move(larger);
  ring_.store(owned_.get(), std::memory_order_release);
}

transport::Signature CallLog::at(std::uint32_t sequence) const {
  const Ring& ring = *ring_.load(std::memory_order_acquire);
  const Entry& entry = ring.entries[sequence & (ring.size() - 1)];
  transport::Signature signature;
  for (std::size_t i = 0; i < signature.words.size(); ++i)
    signature.words[i] = entry.words[i].load(std::memory_order_relaxed);
  std::atomic_thread_fence(std::memory_order_acquire);
  return signature;
}

bool CallLog::contains(std::uint32_t sequence) const {
  const Ring& ring = *ring_.load(std::memory_order_acquire);
  const std::uint32_t next = next_.load(std::memory_order_acquire);
  // The subtractions also work after the numbers have wrapped around. The oldest entry is excluded, since the
  // owner may be overwriting it.
  return next - sequence - 1 < std::min(ring.size() - 1, next - ring.first);
}

std::uint64_t hash_of(const transport::Signature& s) {
  return base::mix(s.words[word_kind] ^ s.words[word_count] * 0x9e3779b97f4a7c15ULL ^
                   s.words[word_rest] * 0xc2b2ae3d27d4eb4fULL ^
                   s.words[word_history] * 0x165667b19e3779f9ULL);
}

std::string difference(const transport::Signature& here, const transport::Signature& there) {
  if (describe(here) == describe(there))
    return fmt::format("{}, too, but an earlier call differs", describe(there));
  const auto is_equal = [&](std::size_t word) { return here.words[word] == there.words[word]; };
  if (std::ranges::all_of(std::array<std::size_t, 4>{word_kind, word_count, word_name, word_name + 1},
                          is_equal))
    return fmt::format(
        "{} instead, which differs in an argument that is not shown, such as the algorithm, the reduction "
        "order, GPU memory, or a CUDA stream that only some ranks pass",
        describe(there));
  return fmt::format("{} instead", describe(there));
}

std::string describe(const transport::Signature& signature) {
  const std::uint64_t kind = signature.words[word_kind];
  const auto collective = static_cast<schedule::Collective>(kind >> 56U);
  const auto type = static_cast<DType>(kind >> 48U & 0xff);
  const std::uint64_t op = kind >> 40U & 0xff;
  // The signature may be that of another rank, and these numbers are indices of tables.
  if (kind >> 56U >= schedule::collective_table.size() || type > detail::i128 ||
      (op >= op_count && op != no_op && op != custom_op_code))
    return fmt::format("an unknown operation [{:016x}]", kind);
  std::string name(shown_name, '\0');
  std::memcpy(name.data(), &signature.words[word_name], name.size());
  name.resize(std::min(name.find('\0'), name.size()));
  const std::string root =
      schedule::properties_of(collective).rooted ? fmt::format(" root {}", kind & 0xffffffff) : "";
  if (name == "barrier" && signature.words[word_count] == 0) return name;
  // The counts of an alltoallv differ between ranks, so the signature has none.
  const std::string count =
      collective == schedule::Collective::alltoallv ? "" : fmt::format("{} ", signature.words[word_count]);
  return fmt::format("{}{} of {}{}{}{} [{:08x}]", schedule::name_of(collective),
                     describe_op(op, kind >> 32U & 0xff), count, name_of(type),
                     name.empty() ? "" : fmt::format(" '{}'", name), root, signature.words[word_rest] >> 32U);
}

std::string label_of(std::uint32_t number, const transport::Signature& signature, std::string_view rank) {
  return fmt::format("operation #{}, {}, on {}", number, describe(signature), rank);
}

}  // namespace tutti::collectives
