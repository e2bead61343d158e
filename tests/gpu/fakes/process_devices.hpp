#pragma once

#include <fmt/format.h>
#include <unistd.h>

#include <charconv>
#include <memory>
#include <string>

#include "base/options.hpp"
#include "gpu/fakes/fake_device.hpp"
#include "gpu/fakes/fake_nccl.hpp"

namespace tutti::fakes {

struct ProcessDevices {
  std::shared_ptr<FakeDevice> device;
  std::shared_ptr<FakeNccl> nccl;
  bool serves_pytorch = false;
};

/// Returns the simulated device of a test program, for system.cpp and for the CUDA runtime of tests/gpu/ptx.
/// TUTTI_TEST_DEVICES selects it: `nccl` (default) is one device for each rank, with NCCL; `shared` is one
/// device for all; `late:SEED` is like `nccl`, with slower streams; `killed:N` is like `nccl`, but the
/// process is killed during its N-th kernel of NCCL; `open` does not protect its memory, which is faster;
/// `pytorch` is for tests/gpu/ptx/pytorch.cpp. If CUDA_VISIBLE_DEVICES names one device, all ranks have that
/// one.
inline const ProcessDevices& process_devices() {
  // It is never destroyed, since PyTorch frees memory while the process exits.
  static const ProcessDevices* const devices = [] {
    const std::string kind = base::environment("TUTTI_TEST_DEVICES").value_or("nccl");
    FakeOptions options{.seed = static_cast<std::uint64_t>(getpid()),
                        .open = kind == "pytorch" || kind == "open"};
    const std::string visible = base::environment("CUDA_VISIBLE_DEVICES").value_or("");
    const bool one = kind == "shared" || (!visible.empty() && visible.find(',') == std::string::npos);
    if (!one) options.bus = fmt::format("fake {}", getpid());
    if (kind.starts_with("late:")) std::from_chars(kind.data() + 5, kind.data() + kind.size(), options.seed);
    const auto device = std::make_shared<FakeDevice>(options);
    FakeNcclOptions faults;
    if (kind.starts_with("killed:")) faults.kill_at = std::stoull(kind.substr(7));
    return new ProcessDevices{device, std::make_shared<FakeNccl>(device, faults), kind == "pytorch"};
  }();
  return *devices;
}

}  // namespace tutti::fakes
