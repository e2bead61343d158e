#pragma once

#include "collectives/topology.hpp"
#include "methods/policies/plan.hpp"

namespace tutti::synchronizer {

/// Measures the codecs of the plans on this processor, which takes some hundredths of a second, and sets
/// their costs, the senders and the rails in `job`. `in_levels` is whether the ranks of a top-level group
/// encode together. For `on_gpu`, see reducer::measure_codec().
void add_codec_costs(methods::Job& job, const collectives::Topology& topology, bool in_levels, bool on_gpu);

}  // namespace tutti::synchronizer
