#include "transport/mpi/mpi_call.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <numeric>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"

namespace tutti::transport {
namespace {

/// Frees the memory. MPI calls this function when it deletes the attribute that keep_until_finalize() has
/// set.
int release_parked(MPI_Comm /*comm*/, int /*key*/, void* parked, void* /*extra*/) {
  const std::unique_ptr<Parked> owned(static_cast<Parked*>(parked));
  return MPI_SUCCESS;
}

}  // namespace

std::string mpi_error_text(int code) {
  std::array<char, MPI_MAX_ERROR_STRING> text{};
  int length = 0;
  if (MPI_Error_string(code, text.data(), &length) != MPI_SUCCESS) return fmt::format("MPI error {}", code);
  return {text.data(), static_cast<std::size_t>(length)};
}

void mpi_check(int code, std::string_view call) {
  if (code != MPI_SUCCESS) base::fail<Error>("{}: {}", call, mpi_error_text(code));
}

bool is_finalized() {
  int finalized = 0;
  MPI_Finalized(&finalized);
  return finalized != 0;
}

void keep_until_finalize(Parked parked) noexcept {
  int key = MPI_KEYVAL_INVALID;
  if (MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, release_parked, &key, nullptr) != MPI_SUCCESS) return;
  auto owned = std::make_unique<Parked>(std::move(parked));
  if (MPI_Comm_set_attr(MPI_COMM_SELF, key, owned.get()) == MPI_SUCCESS)
    static_cast<void>(owned.release());  // NOLINT(bugprone-unused-return-value): MPI now owns the memory
  MPI_Comm_free_keyval(&key);
}

std::vector<std::string> gather_locations(MPI_Comm comm, Rank size) {
  constexpr std::size_t width = 96;
  std::array<char, width> local{};
  const std::string text = fmt::format("{}, pid {}", base::host_name().substr(0, 64), base::process_id());
  std::memcpy(local.data(), text.data(), std::min(text.size(), width - 1));
  std::vector<char> all(width * static_cast<std::size_t>(size));
  mpi_check(PMPI_Allgather(local.data(), width, MPI_CHAR, all.data(), width, MPI_CHAR, comm),
            "MPI_Allgather");
  std::vector<std::string> places;
  for (Rank rank = 0; rank < size; ++rank)
    places.emplace_back(all.data() + width * static_cast<std::size_t>(rank));
  return places;
}

std::vector<Rank> ranks_in_world(MPI_Comm comm, Rank size, MPI_Comm all) {
  MPI_Group group = MPI_GROUP_NULL;
  MPI_Group world = MPI_GROUP_NULL;
  mpi_check(MPI_Comm_group(comm, &group), "MPI_Comm_group");
  mpi_check(MPI_Comm_group(all, &world), "MPI_Comm_group");
  std::vector<Rank> ranks(static_cast<std::size_t>(size));
  std::iota(ranks.begin(), ranks.end(), 0);
  std::vector<Rank> world_ranks(ranks.size());
  mpi_check(MPI_Group_translate_ranks(group, size, ranks.data(), world, world_ranks.data()),
            "MPI_Group_translate_ranks");
  MPI_Group_free(&group);
  MPI_Group_free(&world);
  return world_ranks;
}

}  // namespace tutti::transport
