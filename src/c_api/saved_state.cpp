#include "c_api/saved_state.hpp"

#include <zlib.h>

#include <bit>
#include <cstdint>
#include <type_traits>

namespace tutti::c_api {
namespace {

static_assert(std::endian::native == std::endian::little);

struct Writer {
  std::string bytes;

  void copy(const void* from, std::size_t size) { bytes.append(static_cast<const char*>(from), size); }

  void expect(std::uint64_t /*elements*/) const {}
};

struct Reader {
  struct Truncated {};

  std::string_view rest;

  void copy(void* to, std::size_t size) {
    expect(size);
    rest.remove_prefix(rest.copy(static_cast<char*>(to), size));
  }

  /// Each element takes at least a byte, so a wrong length cannot ask for endless memory.
  void expect(std::uint64_t elements) const {
    if (elements > rest.size()) throw Truncated{};
  }
};

/// Writes or reads a value. One function for both keeps them in step.
template <class Stream, class T>
void transfer(Stream& stream, T& x) {
  [[maybe_unused]] const auto fields = [&](auto&... each) { (transfer(stream, each), ...); };
  if constexpr (std::is_same_v<T, SyncState>) {
    fields(x.step, x.updates, x.batch, x.ranks_differ, x.arrays, x.codec, x.is_codec_gathered, x.checksum);
  } else if constexpr (std::is_same_v<T, SyncState::Array>) {
    fields(x.name, x.values, x.is_common);
  } else if constexpr (std::is_same_v<T, ReducerState>) {
    fields(x.step, x.ranks, x.arrays, x.checksum);
  } else if constexpr (std::is_same_v<T, ReducerState::Array>) {
    fields(x.name, x.values);
  } else if constexpr (std::is_same_v<T, bool>) {
    std::uint8_t byte = x ? 1 : 0;
    fields(byte);
    x = byte != 0;
  } else if constexpr (std::is_arithmetic_v<T>) {
    stream.copy(&x, sizeof x);
  } else {
    std::uint64_t length = x.size();
    fields(length);
    stream.expect(length);
    x.resize(length);
    if constexpr (std::is_arithmetic_v<typename T::value_type>) {
      stream.copy(x.data(), length * sizeof x[0]);
    } else {
      for (auto& element : x) fields(element);
    }
  }
}

template <class State>
constexpr std::string_view format_name =
    std::is_same_v<State, SyncState> ? "tutti synchronizer 1\n" : "tutti reducer 1\n";

std::uint32_t crc_of(std::string_view bytes) {
  return static_cast<std::uint32_t>(crc32_z(0, reinterpret_cast<const Bytef*>(bytes.data()), bytes.size()));
}

}  // namespace

template <class State>
std::string encode(State state) {
  Writer writer{std::string(format_name<State>)};
  transfer(writer, state);
  std::uint32_t crc = crc_of(writer.bytes);
  transfer(writer, crc);
  return std::move(writer.bytes);
}

template <class State>
std::optional<State> decode(std::string_view bytes) {
  if (!bytes.starts_with(format_name<State>)) return {};
  std::uint32_t crc = 0;
  Reader reader{bytes.substr(0, bytes.size() - sizeof crc)};
  Reader{bytes.substr(reader.rest.size())}.copy(&crc, sizeof crc);
  if (crc != crc_of(reader.rest)) return {};
  State state;
  try {
    reader.expect(format_name<State>.size());
    reader.rest.remove_prefix(format_name<State>.size());
    transfer(reader, state);
  } catch (const Reader::Truncated&) {
    return {};
  }
  if (!reader.rest.empty()) return {};
  return state;
}

template std::string encode(ReducerState);
template std::string encode(SyncState);
template std::optional<ReducerState> decode(std::string_view);
template std::optional<SyncState> decode(std::string_view);

}  // namespace tutti::c_api
