#pragma once

#include <map>
#include <string>
#include <string_view>

#include "gpu/ptx/kernel.hpp"

namespace tutti::ptx {

/// Splits the contents of a .ptx file into the source of each kernel, by mangled name.
std::map<std::string, std::string> split_into_kernels(std::string_view module);

/// Parses one of these sources. It relies on nvcc's layout, in which no statement but the header spans lines.
/// Throws SystemError that quotes the first statement that is not implemented.
Kernel parse_kernel(std::string_view source);

}  // namespace tutti::ptx
