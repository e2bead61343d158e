#pragma once

#include <c10/core/Stream.h>
#include <c10/core/StreamGuard.h>

#include <cstddef>
#include <memory>
#include <optional>

namespace tutti::pytorch {

/// The CUDA stream on which a Synchronizer works. It is the one that was current when that was created,
/// normally the default stream. This class uses only the device-neutral part of PyTorch.
class EngineStream {
 public:
  explicit EngineStream(c10::Device device);

  c10::Device device() const { return stream_.device(); }

  /// For ReducerOptions::stream.
  void* handle() const;

  /// Allocates from PyTorch's caching allocator, since cudaMalloc can fail while that holds the GPU's free
  /// memory.
  std::shared_ptr<void> allocate(std::size_t bytes) const;

  /// Makes this stream the current one for a call of the engine. If the caller has another, as in the hooks
  /// of FSDP2, the call's work follows the earlier work on that, and precedes the later.
  class Scope {
   public:
    /// Does nothing without a stream.
    explicit Scope(const std::optional<EngineStream>& engine);
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;
    ~Scope();

   private:
    std::optional<c10::Stream> callers_;
    c10::OptionalStreamGuard guard_;
  };

 private:
  c10::Stream stream_;
};

}  // namespace tutti::pytorch
