#pragma once

/// Includes the whole public API. A complete program, to be started with `mpirun -n 4`:
///
///     #include <tutti/tutti.hpp>
///     #include <vector>
///
///     int main(int argc, char* argv[]) {
///       tutti::Session session(&argc, &argv);   // initializes MPI, unless the program has done so
///       std::vector<float> gradient(1000, 1.0F);
///       session.world().allreduce(gradient, tutti::Op::average);
///     }
///
/// Start with session.hpp, then communicator.hpp for collectives, reducer.hpp for gradients, and
/// synchronizer.hpp for local SGD and the other synchronization methods.
#include "tutti/advice.hpp"
#include "tutti/buffer.hpp"
#include "tutti/catalog.hpp"
#include "tutti/codec.hpp"
#include "tutti/communicator.hpp"
#include "tutti/custom_op.hpp"
#include "tutti/error.hpp"
#include "tutti/join.hpp"
#include "tutti/launcher.hpp"
#include "tutti/membership.hpp"
#include "tutti/mpi.hpp"
#include "tutti/network.hpp"
#include "tutti/option_parser.hpp"
#include "tutti/reducer.hpp"
#include "tutti/session.hpp"
#include "tutti/shards.hpp"
#include "tutti/state.hpp"
#include "tutti/synchronizer.hpp"
#include "tutti/types.hpp"
#include "tutti/version.hpp"
#include "tutti/view.hpp"
