#pragma once

#include <cstddef>

#include "gpu/ptx/kernel.hpp"
#include "gpu/ptx/mnemonic.hpp"

namespace tutti::ptx {

/// Returns the operation of an instruction that computes one register from `operands` sources, and takes its
/// modifiers. Throws SystemError if the instruction is not implemented.
///
/// Results follow the PTX manual where it differs from C++: all NaN results of fp32 have the same bits,
/// conversions to integers saturate, and shift counts do not wrap. Instructions with .approx are computed
/// with full precision.
Operation decode_operation(Mnemonic& mnemonic, std::size_t operands);

}  // namespace tutti::ptx
