#pragma once

#include <memory>

#include "cuda/gpu_resources.hpp"
#include "workspace/workspace.hpp"

namespace tutti::cuda {

/// Returns the workspace of a stream. Its work runs on `gpu`, whichever device the calling thread has
/// selected. `gpu` must outlive it.
std::unique_ptr<workspace::Workspace> make_workspace(Gpu& gpu, Stream stream, Allocator allocate);

}  // namespace tutti::cuda
