#pragma once

#include <sys/mman.h>

#include <cstddef>
#include <cstdint>

#include "gpu/fakes/fake_device.hpp"

/// Internal definitions of the memory of simulated devices.
namespace tutti::fakes {

struct FakeDevice::Block {
  std::byte* data = nullptr;
  std::size_t bytes = 0;  ///< mapped bytes without the guard pages
  std::size_t asked = 0;
  bool device = true;
};

/// Makes device memory accessible during the lifetime of the object.
class FakeDevice::Opened {
 public:
  explicit Opened(FakeDevice& fake) : fake_(fake) {
    if (fake_.opened_++ == 0 && !fake_.options_.open) protect(PROT_READ | PROT_WRITE);
  }

  Opened(const Opened&) = delete;
  Opened& operator=(const Opened&) = delete;

  ~Opened() {
    if (--fake_.opened_ == 0 && !fake_.options_.open) protect(PROT_NONE);
  }

 private:
  void protect(int how) {
    for (const auto& [end, block] : fake_.blocks_) {
      if (block->device) mprotect(block->data, block->bytes, how);
    }
  }

  FakeDevice& fake_;
};

}  // namespace tutti::fakes
