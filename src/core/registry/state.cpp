#include "registry/state.hpp"

#include <zlib.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <span>
#include <string_view>

#include "base/error.hpp"
#include "base/file.hpp"
#include "base/json.hpp"

namespace tutti::registry {
namespace {

using base::Json;

constexpr std::string_view magic = "TUTTIREG";
constexpr std::uint32_t format = 1;
constexpr std::size_t prefix_bytes = 8 + 4 + 8;

std::uint32_t checksum(std::uint32_t before, std::span<const std::byte> bytes) {
  if (bytes.empty()) return before;  // zlib would restart the checksum
  return static_cast<std::uint32_t>(
      crc32_z(before, reinterpret_cast<const unsigned char*>(bytes.data()), bytes.size()));
}

Json to_json(const PushResult& result) {
  return {result.version, result.staleness, result.weight};
}

PushResult push_result(const Json& json) {
  return {.version = json.at(0), .staleness = json.at(1), .weight = json.at(2)};
}

std::string make_header(const RegistryState& state) {
  Json buffered = Json::array();
  for (const BufferedPush& push : state.buffered)
    buffered.push_back({push.client, push.version, push.samples, to_json(push.result)});
  Json last_pushes = Json::object();
  for (const auto& [id, push] : state.last_pushes) last_pushes[id] = {push.sequence, to_json(push.result)};
  return Json{{"identity", state.identity},
              {"version", state.version},
              {"parameters", state.parameters ? state.parameters->size() : 0},
              {"buffered", std::move(buffered)},
              {"last_pushes", std::move(last_pushes)}}
      .dump_sorted();
}

/// Returns the state in a header, without its arrays. Sets `count` to the number of parameters.
RegistryState parse_header(const Json& header, std::size_t& count) {
  RegistryState state{.identity = header.at("identity").get<Identity>(), .version = header.at("version")};
  count = header.at("parameters");
  for (const Json& each : header.at("buffered"))
    state.buffered.push_back({.client = each.at(0),
                              .version = each.at(1),
                              .samples = each.at(2),
                              .result = push_result(each.at(3))});
  const Json& last = header.at("last_pushes");
  for (std::size_t i = 0; i < last.size(); ++i)
    state.last_pushes[last.keys()[i]] = {.sequence = last.at(i).at(0),
                                         .result = push_result(last.at(i).at(1))};
  return state;
}

/// Reads a file in parts and computes the checksum of all bytes read so far.
class Reader {
 public:
  explicit Reader(const std::string& path) : path_(path), file_(path, std::ios::binary) {
    base::require(file_.is_open(), "cannot read the registry state '{}': {}", path, base::errno_text(errno));
    std::error_code error;
    left_ = std::filesystem::file_size(path, error);
    base::require(!error, "cannot read the registry state '{}': {}", path, error.message());
  }

  /// Throws if fewer bytes are left. Called before memory is allocated for them.
  void require_left(std::uint64_t bytes) const {
    base::require(bytes <= left_, "the registry state '{}' is cut short: {} bytes are left, expected {}",
                  path_, left_, bytes);
  }

  void read(std::span<std::byte> bytes) {
    require_left(bytes.size());
    file_.read(reinterpret_cast<char*>(bytes.data()), static_cast<std::streamsize>(bytes.size()));
    base::require(file_.good(), "cannot read the registry state '{}'", path_);
    left_ -= bytes.size();
    checksum_ = checksum(checksum_, bytes);
  }

  std::vector<float> floats(std::size_t count) {
    require_left(count > left_ / sizeof(float) ? left_ + 1 : count * sizeof(float));
    std::vector<float> values(count);
    read(std::as_writable_bytes(std::span(values)));
    return values;
  }

  std::uint32_t checksum_so_far() const { return checksum_; }

 private:
  std::string path_;
  std::ifstream file_;
  std::uint64_t left_ = 0;
  std::uint32_t checksum_ = 0;
};

}  // namespace

void save(const RegistryState& state, const std::string& path) {
  const std::string header = make_header(state);
  const std::uint64_t header_bytes = header.size();
  std::string start(magic);
  start.append(reinterpret_cast<const char*>(&format), sizeof format);
  start.append(reinterpret_cast<const char*>(&header_bytes), sizeof header_bytes);
  start += header;
  const std::span<const float> parameters =
      state.parameters ? std::span<const float>(*state.parameters) : std::span<const float>();
  const std::array parts{std::as_bytes(std::span(start)), std::as_bytes(parameters),
                         std::as_bytes(std::span(state.weighted_sum))};
  std::uint32_t sum = 0;
  for (const auto part : parts) sum = checksum(sum, part);
  base::write_atomically(path, {parts[0], parts[1], parts[2], std::as_bytes(std::span(&sum, 1))});
}

RegistryState load(const std::string& path) {
  Reader reader(path);
  std::array<std::byte, prefix_bytes> prefix{};
  reader.read(prefix);
  base::require(std::memcmp(prefix.data(), magic.data(), magic.size()) == 0,
                "'{}' is not the state of a tutti registry: it does not start with {}", path, magic);
  std::uint32_t found = 0;
  std::uint64_t header_bytes = 0;
  std::memcpy(&found, prefix.data() + 8, sizeof found);
  std::memcpy(&header_bytes, prefix.data() + 12, sizeof header_bytes);
  base::require(found == format, "the registry state '{}' has format {}, but this program reads format {}",
                path, found, format);
  reader.require_left(header_bytes);
  std::string header(header_bytes, '\0');
  reader.read(std::as_writable_bytes(std::span(header)));
  RegistryState state;
  try {
    std::size_t count = 0;
    state = parse_header(Json::parse(header), count);
    if (count > 0) state.parameters = std::make_shared<const std::vector<float>>(reader.floats(count));
    if (!state.buffered.empty()) state.weighted_sum = reader.floats(count);
  } catch (const Json::Error&) {
    base::fail<InvalidArgument>("the registry state '{}' is damaged: its header is not valid", path);
  }
  const std::uint32_t computed = reader.checksum_so_far();
  std::uint32_t stored = 0;
  reader.read(std::as_writable_bytes(std::span(&stored, 1)));
  base::require(stored == computed,
                "the registry state '{}' is damaged: its checksum is {:#010x}, expected {:#010x}", path,
                computed, stored);
  return state;
}

}  // namespace tutti::registry
