#pragma once

#include <memory>

#include "tutti/codec.hpp"

namespace tutti::codecs {

/// Creates dgc with a default momentum of 0. Deltas have already passed through the optimizer, so a momentum
/// in the codec would only amplify them.
std::unique_ptr<Codec> make_dgc_for_deltas(OptionParser& options);

}  // namespace tutti::codecs
