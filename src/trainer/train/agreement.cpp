#include "train/agreement.hpp"

#include <algorithm>
#include <cstring>
#include <vector>

#include "base/bits.hpp"
#include "base/host.hpp"
#include "base/random.hpp"

namespace tutti::train {
namespace {

/// The hash detects accidental differences; a cryptographic one would be slower.
std::uint64_t hash_of_pieces(std::size_t count, const std::function<void(const base::ByteWriter&)>& read) {
  std::uint64_t hash = base::mix(count);
  read([&hash](std::span<const std::byte> piece) {
    for (std::size_t at = 0; at < piece.size(); at += sizeof(std::uint32_t)) {
      std::uint32_t bits = 0;
      std::memcpy(&bits, &piece[at], sizeof(bits));
      hash = base::add_to_hash(hash, bits);
    }
  });
  return base::mix(hash);
}

}  // namespace

void require_same_options(Communicator& world, const TrainOptions& options) {
  std::string lines;
  for (const auto& [flag, value] : values_of(options, Agreement::ranks))
    lines += fmt::format("{} '{}'\n", flag, value);
  const std::string reference = broadcast_text(world, lines);
  std::string complaint;
  if (reference != lines) {
    const auto [mine, theirs] = std::ranges::mismatch(lines, reference);
    const auto line_at = [](const std::string& text, std::size_t at) {
      const std::size_t begin = at == 0 ? 0 : text.rfind('\n', at - 1) + 1;
      return text.substr(begin, text.find('\n', begin) - begin);
    };
    complaint = fmt::format(
        "the options differ between ranks: {} here, {} on rank 0; start all ranks with the same options",
        line_at(lines, static_cast<std::size_t>(mine - lines.begin())),
        line_at(reference, static_cast<std::size_t>(theirs - reference.begin())));
  }
  agree_on_error(world, complaint);
}

void require_same_data(Communicator& world, const std::string& path, const data::Split& data) {
  const std::string mine = data.identity();
  const std::string found = fmt::format("'{}' on rank 0 ({}) has {}", path, base::host_name(), mine);
  const std::string reference = broadcast_text(world, found);
  std::string complaint;
  if (!reference.ends_with(mine))
    complaint = fmt::format(
        "the data differ between ranks: '{}' has {} here, but {}; copy the same file to all hosts", path,
        mine, reference);
  agree_on_error(world, complaint);
}

std::uint64_t hash_of_parameters(std::span<const float> parameters) {
  return hash_of_pieces(parameters.size(),
                        [&](const base::ByteWriter& write) { write(std::as_bytes(parameters)); });
}

std::uint64_t verify_replicas(Communicator& world, std::span<const float> parameters) {
  return verify_replicas(world, parameters.size(),
                         [&](const base::ByteWriter& write) { write(std::as_bytes(parameters)); });
}

std::uint64_t verify_replicas(Communicator& world, std::size_t count,
                              const std::function<void(const base::ByteWriter&)>& read) {
  const std::uint64_t mine = hash_of_pieces(count, read);
  std::vector<std::uint64_t> all(static_cast<std::size_t>(world.size()));
  world.allgather(mine, all, {.name = "replica hashes"});
  std::vector<std::size_t> others;
  for (std::size_t rank = 1; rank < all.size(); ++rank) {
    if (all[rank] != all[0]) others.push_back(rank);
  }
  if (!others.empty()) {
    base::fail<base::AgreedError>(
        "the replicas differ: the parameters of rank {} are not those of rank 0 (hash {:016x}). Start the "
        "same program on every rank, and test the memory of the nodes",
        fmt::join(others, ", "), all[0]);
  }
  return mine;
}

}  // namespace tutti::train
