#pragma once

#include <functional>
#include <string>

#include "train/checkpoints/resume.hpp"
#include "train/options.hpp"
#include "tutti/communicator.hpp"

/// The options that a resumed run takes from its checkpoint.
namespace tutti::train {

/// Sets the options whose flags `is_wanted` accepts to their values in a checkpoint. Returns those that
/// changed, such as "--lr 0.1".
std::string take_options(TrainOptions& options, const State& checkpoint,
                         const std::function<bool(const std::string& flag)>& is_wanted);

/// Takes the options that no rank was given from a checkpoint. One that names a file or an address must also
/// be in a checkpoint that this rank has read itself, since no peer chooses these. Collective.
std::string inherit_options(Communicator& world, TrainOptions& options, const std::string& run,
                            const Resumed& resumed);

}  // namespace tutti::train
