// Saves and restores a model of many small tensors, for many_tensors_test.py.
// Usage: many_tensors SETTING TENSORS N DIRECTORY, where every N-th tensor is not compressed.
#include <string>
#include <vector>

#include "tutti/tutti.hpp"

int main(int argc, char** argv) {
  tutti::Session session(&argc, &argv);
  if (argc != 5) return 2;
  constexpr std::size_t size = 16;
  const std::size_t count = std::stoul(argv[2]);
  const std::size_t uncompressed = std::stoul(argv[3]);
  std::vector<float> weights(count * size);
  std::vector<float> gradients(count * size);
  std::vector<tutti::Synchronizer::Tensor> tensors;
  for (std::size_t i = 0; i < count; ++i)
    tensors.push_back({.name = "expert." + std::to_string(100000 + i) + ".weight",
                       .values = std::span(weights).subspan(i * size, size),
                       .gradient = std::span(gradients).subspan(i * size, size),
                       .rows = 4,
                       .compress = (i + 1) % uncompressed != 0});
  tutti::Synchronizer sync(session.world(), tensors, {.method = argv[1]});
  while (sync.begin(3)) {
    for (std::size_t i = 0; i < gradients.size(); ++i) gradients[i] = static_cast<float>(i % 37) / 7;
    if (!sync.reduce()) continue;
    for (std::size_t i = 0; i < weights.size(); ++i) weights[i] -= gradients[i];
  }
  for (const bool gathers_codec : {false, true}) sync.restore(sync.save(gathers_codec));
  sync.checkpoint(argv[4]);
  sync.finish();
  for (const std::string& setting : {std::string(argv[1]), std::string("bsp")}) {
    tutti::Synchronizer next(session.world(), tensors, {.method = setting});
    if (!next.resume(argv[4])) return 1;
    next.finish();
  }
}
