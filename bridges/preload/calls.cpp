// The functions of MPI to which front.cpp forwards. Each runs its call either in tutti or in PMPI.
#include <mpi.h>

#include <algorithm>
#include <cstddef>
#include <exception>
#include <new>
#include <numeric>
#include <optional>
#include <span>
#include <vector>

#include "arguments.hpp"
#include "communicators.hpp"
#include "large_counts.hpp"
#include "process.hpp"
#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

namespace tutti::preload {
namespace {

/// Reports the current exception as MPI reports an error. The call does not go to MPI instead, since other
/// ranks may not have failed.
int handle_error(MPI_Comm comm) {
  const auto report = [comm](const std::exception& error, int code) {
    print_error(error.what());
    PMPI_Comm_call_errhandler(comm, code);
    return code;
  };
  try {
    throw;
  } catch (const InvalidArgument& error) {
    return report(error, MPI_ERR_ARG);
  } catch (const std::bad_alloc& error) {
    return report(error, MPI_ERR_NO_MEM);
  } catch (const std::exception& error) {
    return report(error, MPI_ERR_OTHER);
  }
}

template <class InTutti, class InMpi>
int dispatch(Function function, MPI_Comm comm, Counterpart& counterpart, std::optional<std::size_t> bytes,
             const InTutti& in_tutti, const InMpi& in_mpi) {
  try {
    if (Communicator* const engine = counterpart.choose(function, bytes)) {
      in_tutti(*engine);
      return MPI_SUCCESS;
    }
  } catch (const std::exception&) {
    return handle_error(comm);
  }
  return in_mpi();
}

// Each function below serves the forms of a call with int and with MPI_Count, which ranks may mix. `in_mpi`
// is the form that the program has called. tutti knows MPI_IN_PLACE.

template <class Count, class InMpi>
int allreduce(InMpi in_mpi, const void* in, void* out, Count count, MPI_Datatype type, MPI_Op op,
              MPI_Comm comm) {
  Counterpart& counterpart = Counterpart::of(comm);
  const Reduction call(count, 1, type, op);
  const auto run = [&](Communicator& engine) {
    engine.allreduce(ConstView(in, call.count, call.type), View(out, call.count, call.type), call.op);
  };
  return dispatch(Function::allreduce, comm, counterpart, call.bytes, run,
                  [&] { return in_mpi(in, out, count, type, op, comm); });
}

template <class Count, class InMpi>
int reduce(InMpi in_mpi, const void* in, void* out, Count count, MPI_Datatype type, MPI_Op op, int root,
           MPI_Comm comm) {
  Counterpart& counterpart = Counterpart::of(comm);
  const Reduction call(count, 1, type, op);
  const auto run = [&](Communicator& engine) {
    engine.reduce(ConstView(in, call.count, call.type),
                  engine.rank() == root ? View(out, call.count, call.type) : View(), call.op, root);
  };
  const bool has_root = root >= 0 && static_cast<std::size_t>(root) < counterpart.size();
  return dispatch(Function::reduce, comm, counterpart, has_root ? call.bytes : std::nullopt, run,
                  [&] { return in_mpi(in, out, count, type, op, root, comm); });
}

template <class Count, class InMpi>
int reduce_scatter_block(InMpi in_mpi, const void* in, void* out, Count count, MPI_Datatype type, MPI_Op op,
                         MPI_Comm comm) {
  Counterpart& counterpart = Counterpart::of(comm);
  const Reduction call(count, counterpart.size(), type, op);
  const auto run = [&](Communicator& engine) {
    const View to(out, call.count, call.type);
    engine.reduce_scatter(Input({in, call.count * counterpart.size(), call.type}, to).view, to, call.op);
  };
  return dispatch(Function::reduce_scatter, comm, counterpart, call.bytes, run,
                  [&] { return in_mpi(in, out, count, type, op, comm); });
}

template <class Count, class InMpi>
int reduce_scatter(InMpi in_mpi, const void* in, void* out, const Count* counts, MPI_Datatype type, MPI_Op op,
                   MPI_Comm comm) {
  Counterpart& counterpart = Counterpart::of(comm);
  const std::span given(counts, counts != nullptr ? counterpart.size() : 0);
  const bool is_valid = !given.empty() && std::ranges::min(given) >= 0;
  const Reduction call(is_valid ? std::accumulate(given.begin(), given.end(), MPI_Count{0}) : -1, 1, type,
                       op);
  const auto run = [&](Communicator& engine) {
    const std::vector<std::size_t> sizes(given.begin(), given.end());
    const View to(out, sizes[static_cast<std::size_t>(engine.rank())], call.type);
    engine.reduce_scatterv(Input({in, call.count, call.type}, to).view, to, sizes, call.op);
  };
  return dispatch(Function::reduce_scatter, comm, counterpart, call.bytes, run,
                  [&] { return in_mpi(in, out, counts, type, op, comm); });
}

/// An allgather or an alltoall.
template <class Count, class InMpi>
int exchange(Function function, InMpi in_mpi, const void* in, Count in_count, MPI_Datatype in_type, void* out,
             Count out_count, MPI_Datatype out_type, MPI_Comm comm) {
  Counterpart& counterpart = Counterpart::of(comm);
  const bool gathers = function == Function::allgather;
  const bool is_in_place = in == MPI_IN_PLACE;
  Blocks output(out_count, out_type, counterpart.size());
  Blocks input(is_in_place ? out_count : in_count, is_in_place ? out_type : in_type,
               gathers ? std::min<std::size_t>(1, counterpart.size()) : counterpart.size());
  const auto run = [&](Communicator& engine) {
    if (is_in_place) output.read(out, comm);
    const View to(output.begin_writing(out), output.bytes(), DType::u8);
    const Input from({is_in_place ? in : input.read(in, comm), input.bytes(), DType::u8}, to);
    gathers ? engine.allgather(from.view, to) : engine.alltoall(from.view, to);
    output.finish_writing(out, comm);
  };
  const bool is_valid = output.block_bytes() && input.block_bytes() == output.block_bytes();
  return dispatch(function, comm, counterpart, is_valid ? std::optional(output.bytes()) : std::nullopt, run,
                  [&] { return in_mpi(in, in_count, in_type, out, out_count, out_type, comm); });
}

}  // namespace
}  // namespace tutti::preload

using namespace tutti::preload;

extern "C" {

// With these two, the module loads and reports a wrong setting at the start, and not in the first collective.
TUTTI_API int MPI_Init(int* argc, char*** argv) {
  is_enabled();
  return PMPI_Init(argc, argv);
}

TUTTI_API int MPI_Init_thread(int* argc, char*** argv, int required, int* provided) {
  is_enabled();
  return PMPI_Init_thread(argc, argv, required, provided);
}

TUTTI_API int MPI_Finalize() {
  int is_running = 0;
  int has_ended = 0;
  int rank = -1;
  PMPI_Initialized(&is_running);
  PMPI_Finalized(&has_ended);
  if (is_running != 0 && has_ended == 0) PMPI_Comm_rank(MPI_COMM_WORLD, &rank);
  if (rank == 0) print_report();
  Counterpart::end_all();
  return PMPI_Finalize();
}

TUTTI_API int MPI_Intercomm_merge(MPI_Comm comm, int high, MPI_Comm* merged) {
  Counterpart::note_other_jobs();
  return PMPI_Intercomm_merge(comm, high, merged);
}

TUTTI_API int MPI_Barrier(MPI_Comm comm) {
  return dispatch(
      Function::barrier, comm, Counterpart::of(comm), 0,
      [](tutti::Communicator& engine) { engine.barrier(); }, [&] { return PMPI_Barrier(comm); });
}

#define TUTTI_WITH_INT(FUNCTION) FUNCTION
#define TUTTI_WITH_COUNT(FUNCTION) large_form(#FUNCTION "_c", FUNCTION)

/// Defines the collectives whose names end with SUFFIX, and whose counts have the type COUNT.
#define TUTTI_COLLECTIVES(SUFFIX, COUNT, IN_MPI)                                                            \
  TUTTI_API int MPI_Allreduce##SUFFIX(const void* in, void* out, COUNT count, MPI_Datatype type, MPI_Op op, \
                                      MPI_Comm comm) {                                                      \
    return allreduce(IN_MPI(PMPI_Allreduce), in, out, count, type, op, comm);                               \
  }                                                                                                         \
  TUTTI_API int MPI_Reduce##SUFFIX(const void* in, void* out, COUNT count, MPI_Datatype type, MPI_Op op,    \
                                   int root, MPI_Comm comm) {                                               \
    return reduce(IN_MPI(PMPI_Reduce), in, out, count, type, op, root, comm);                               \
  }                                                                                                         \
  TUTTI_API int MPI_Reduce_scatter_block##SUFFIX(const void* in, void* out, COUNT count, MPI_Datatype type, \
                                                 MPI_Op op, MPI_Comm comm) {                                \
    return reduce_scatter_block(IN_MPI(PMPI_Reduce_scatter_block), in, out, count, type, op, comm);         \
  }                                                                                                         \
  TUTTI_API int MPI_Reduce_scatter##SUFFIX(const void* in, void* out, const COUNT counts[],                 \
                                           MPI_Datatype type, MPI_Op op, MPI_Comm comm) {                   \
    return reduce_scatter(IN_MPI(PMPI_Reduce_scatter), in, out, counts, type, op, comm);                    \
  }                                                                                                         \
  TUTTI_API int MPI_Allgather##SUFFIX(const void* in, COUNT in_count, MPI_Datatype in_type, void* out,      \
                                      COUNT out_count, MPI_Datatype out_type, MPI_Comm comm) {              \
    return exchange(Function::allgather, IN_MPI(PMPI_Allgather), in, in_count, in_type, out, out_count,     \
                    out_type, comm);                                                                        \
  }                                                                                                         \
  TUTTI_API int MPI_Alltoall##SUFFIX(const void* in, COUNT in_count, MPI_Datatype in_type, void* out,       \
                                     COUNT out_count, MPI_Datatype out_type, MPI_Comm comm) {               \
    return exchange(Function::alltoall, IN_MPI(PMPI_Alltoall), in, in_count, in_type, out, out_count,       \
                    out_type, comm);                                                                        \
  }

TUTTI_COLLECTIVES(, int, TUTTI_WITH_INT)
TUTTI_COLLECTIVES(_c, MPI_Count, TUTTI_WITH_COUNT)

}  // extern "C"
