#pragma once

#include <array>

namespace tutti {

/// The setting that saves a run, and another text with which that run must continue exactly.
struct Respelling {
  const char* saved;
  const char* resumed;
};

inline constexpr std::array respellings{
    // The same meaning.
    Respelling{"local", "local:period=8"}, Respelling{"local:outer-momentum=auto", "local"},
    Respelling{"local:period=6:delay=2:fragments=2+int4",
               "local:fragments=2:delay=02:period=6+int4:block=64"},
    Respelling{"local:outer-momentum=0.5:pace=1,0.5", "local:pace=1.0,.5:outer-momentum=0.50"},
    Respelling{"diloco", "local:outer-lr=0.7:outer-momentum=0.9:nesterov=on"},
    Respelling{"bsp+topk", "bsp:payload=gradient+topk:density=0.01"},
    Respelling{"bsp+powersgd:rank=4:warmup=0", "bsp+powersgd"},
    Respelling{"easgd:alpha=0.50", "easgd:period=4"},
    // Omitted options.
    Respelling{"local:period=5:outer-momentum=0", "local"},
    Respelling{"local:period=6:fragments=2:delay=2+topk:density=0.2", "local:period=6+topk"},
    Respelling{"gossip:wait=on:period=3:graph=ring", "gossip"},
    Respelling{"bsp+blocktopk:density=0.2:block=32", "bsp+blocktopk"}};

}  // namespace tutti
