#pragma once

#include <string>
#include <string_view>

#include "tutti/export.hpp"

/// Some codecs and synchronization methods need another learning rate, or no momentum. tutti cannot see the
/// optimizer of a C++ program, so ask before you create it:
///
///     const tutti::Advice& advice = tutti::codec_advice("topk:density=0.01");
///     if (advice.without_momentum) sgd = Sgd(rate * advice.rate_factor, /*momentum=*/0);
///
/// `tutti train` applies the advice by default. `tutti_torch` does not apply it, but warns if the optimizer
/// uses momentum and the codec advises against that.
namespace tutti {

/// How to change an optimizer that is tuned for uncompressed, synchronous steps.
struct Advice {
  /// Multiplies the learning rate. It is a starting point, tuned on the models of `tutti train`.
  double rate_factor = 1;
  /// Whether SGD should run without momentum. If so, `rate_factor` is meant for SGD that had a momentum of
  /// 0.9, and optimizers such as Adam need no change.
  bool without_momentum = false;
  std::string reason = {};  ///< a clause for messages; empty if nothing needs to change
};

/// Returns the advice for a value of ReducerOptions::codec. It also holds if the codec compresses deltas.
/// The result is valid until the process ends. Thread-safe. Throws InvalidArgument if the codec or one of its
/// options is unknown.
TUTTI_API const Advice& codec_advice(std::string_view codec);

/// Returns the advice for a value of SyncOptions::method. Of its options, only the outer momentum of `local`
/// and `diloco` matters. Its factor applies in addition to the codec's. The result is valid until the process
/// ends. Thread-safe. Throws InvalidArgument if the method is unknown, or an option of these two is wrong.
TUTTI_API const Advice& method_advice(std::string_view method);

}  // namespace tutti
