// Gives the trainer checkpoints with any content. A checkpoint must either be read, or be refused by an
// exception of tutti. The same holds for the model in it.
#include <zlib.h>

#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

#include "train/checkpoints/checkpoint.hpp"
#include "train/trained_model.hpp"
#include "tutti/error.hpp"

using namespace tutti;

namespace {

/// Creates a file from its header and arrays, with the right start, lengths and checksum.
std::string complete(const std::string& header, const std::string& arrays) {
  const std::string example = train::EncodedCheckpoint(train::Checkpoint{.identity = {}}).text();
  std::string text = example.substr(0, 12);  // magic and version
  const std::string padded = header + std::string((4 - header.size() % 4) % 4, ' ');
  const std::uint64_t length = padded.size();
  text.append(reinterpret_cast<const char*>(&length), sizeof length);
  text += padded + arrays;
  const auto sum = static_cast<std::uint32_t>(
      crc32_z(0, reinterpret_cast<const unsigned char*>(text.data()), text.size()));
  return text.append(reinterpret_cast<const char*>(&sum), sizeof sum);
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* bytes, std::size_t size) {
  const std::string input(reinterpret_cast<const char*>(bytes), size);
  // Without a zero byte the input is the whole file. Otherwise it is a header, and arrays after the zero.
  const std::size_t end = input.find('\0');
  const std::string file =
      end == std::string::npos ? input : complete(input.substr(0, end), input.substr(end + 1));
  try {
    const train::Checkpoint checkpoint = train::decode(file, "file");
    if (train::decode(train::EncodedCheckpoint(checkpoint).text(), "copy").step != checkpoint.step)
      std::abort();
    train::TrainedModel model(checkpoint, "file");
    const std::vector<float> x(2 * model.format().features.size());
    if (model.predict(x).size() != 2 * model.outputs()) std::abort();
  } catch (const Error&) {
    // The file was refused.
  }
  return 0;
}
