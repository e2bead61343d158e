#pragma once

#include <string>
#include <string_view>

#include "tutti/export.hpp"

/// Some codecs and synchronization methods need a different learning rate, or no momentum. tutti cannot see
/// the optimizer of a C++ program, so ask for advice before you create your optimizer:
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
  std::string reason = {};  ///< the reason, as a clause for a message; empty if nothing needs to change
};

/// Returns the advice for a value of ReducerOptions::codec. If the codec compresses only the updates of local
/// SGD, you need not follow the advice; `dgc` does not suit local SGD at all. The result is valid until the
/// process ends. Thread-safe. Throws InvalidArgument if the codec or one of its options is unknown.
TUTTI_API const Advice& codec_advice(std::string_view codec);

/// Returns the advice for a value of SyncOptions::method. The only option that affects the advice is the
/// outer momentum of `local` and `diloco`. If you also use a codec, multiply the two factors. The result is
/// valid until the process ends. Thread-safe. Throws InvalidArgument if the method is unknown, or if an
/// option of `local` or `diloco` is invalid.
TUTTI_API const Advice& method_advice(std::string_view method);

}  // namespace tutti
