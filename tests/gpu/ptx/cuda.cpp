// Stands in for libcuda.so.1, the driver, of which tutti calls one function, and PyTorch three.
#pragma GCC visibility push(default)
#include <cuda.h>
#pragma GCC visibility pop

#include "gpu/ptx/device.hpp"

using tutti::cuda::MemoryKind;

// NOLINTNEXTLINE(readability-identifier-naming,readability-inconsistent-declaration-parameter-name)
extern "C" CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute* names, void** values,
                                           CUdeviceptr address) {
  // NOLINTNEXTLINE(performance-no-int-to-ptr)
  const tutti::cuda::Place place = tutti::ptx::place_of(reinterpret_cast<const void*>(address));
  const unsigned known = place.kind == MemoryKind::pinned ? CU_MEMORYTYPE_HOST : CU_MEMORYTYPE_DEVICE;
  for (unsigned i = 0; i < count; ++i) {
    if (names[i] == CU_POINTER_ATTRIBUTE_MEMORY_TYPE)
      *static_cast<unsigned*>(values[i]) = place.kind == MemoryKind::host ? 0 : known;
    else if (names[i] == CU_POINTER_ATTRIBUTE_IS_MANAGED)
      *static_cast<unsigned*>(values[i]) = place.kind == MemoryKind::managed ? 1 : 0;
    else if (names[i] == CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL)
      *static_cast<int*>(values[i]) =
          place.kind == MemoryKind::pinned ? 0 : place.device;  // as the driver does
    else
      return CUDA_ERROR_INVALID_VALUE;
  }
  return CUDA_SUCCESS;
}

// NOLINTBEGIN(readability-identifier-naming,readability-inconsistent-declaration-parameter-name)
extern "C" CUresult cuDevicePrimaryCtxGetState(CUdevice /*device*/, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = 1;
  return CUDA_SUCCESS;
}

extern "C" CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(context);  // anything but null
  return CUDA_SUCCESS;
}

extern "C" CUresult cuGetErrorString(CUresult /*error*/, const char** text) {
  *text = "tests/gpu/ptx does not implement this function of the driver";
  return CUDA_SUCCESS;
}

// NOLINTEND(readability-identifier-naming,readability-inconsistent-declaration-parameter-name)
