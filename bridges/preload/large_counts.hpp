#pragma once

#include <dlfcn.h>
#include <mpi.h>

#include <tuple>
#include <utility>
#include <vector>

/// The forms of calls with MPI_Count, such as MPI_Allreduce_c, came with MPI 4. A program such as mpi4py
/// looks for them at run time, and so finds those of this library even if its MPI has none.
namespace tutti::preload {

/// Converts the arguments of such a call for the form with int.
class Narrowing {
 public:
  explicit Narrowing(MPI_Comm comm) : comm_(comm) {}

  bool has_overflow() const { return has_overflow_; }

  template <class Other>
  Other operator()(Other argument) {
    return argument;
  }

  int operator()(MPI_Count count) {
    if (!std::in_range<int>(count)) has_overflow_ = true;
    return static_cast<int>(count);
  }

  /// There is a count for each rank.
  const int* operator()(const MPI_Count* counts) {
    int ranks = 0;
    if (counts == nullptr || PMPI_Comm_size(comm_, &ranks) != MPI_SUCCESS) return nullptr;
    for (int rank = 0; rank < ranks; ++rank) counts_.push_back((*this)(counts[rank]));
    return counts_.data();
  }

 private:
  MPI_Comm comm_;
  bool has_overflow_ = false;
  std::vector<int> counts_;
};

/// Returns a function that calls MPI's function `name` if there is one, and otherwise `with_int`. `Unique`
/// gives each use a static variable of its own.
template <class WithInt, class Unique = decltype([] {})>
auto large_form(const char* name, WithInt with_int) {
  return [=]<class... Arguments>(Arguments... arguments) {
    static auto* const function = reinterpret_cast<int (*)(Arguments...)>(dlsym(RTLD_DEFAULT, name));
    if (function != nullptr) return function(arguments...);
    MPI_Comm comm = std::get<sizeof...(Arguments) - 1>(std::tuple(arguments...));
    Narrowing narrow(comm);
    const std::tuple narrowed{narrow(arguments)...};
    if (!narrow.has_overflow()) return std::apply(with_int, narrowed);
    PMPI_Comm_call_errhandler(comm, MPI_ERR_COUNT);
    return static_cast<int>(MPI_ERR_COUNT);
  };
}

}  // namespace tutti::preload
