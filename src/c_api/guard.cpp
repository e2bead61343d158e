#include "c_api/guard.hpp"

#include <array>
#include <new>
#include <stdexcept>
#include <utility>

#include "tutti/version.hpp"

namespace tutti::c_api {
namespace {

// A fixed buffer works when out of memory, and remains valid in atexit handlers.
thread_local std::array<char, 4096> last_error{};

}  // namespace

tutti_result_t report_exception(const char* function) noexcept {
  const auto report = [function](tutti_result_t result, const char* message) {
    *fmt::format_to_n(last_error.data(), last_error.size() - 1, "{}: {}", function, message).out = '\0';
    return result;
  };
  try {
    throw;
  } catch (const InvalidArgument& error) {
    return report(TUTTI_INVALID_ARGUMENT, error.what());
  } catch (const MismatchError& error) {
    return report(TUTTI_MISMATCH, error.what());
  } catch (const PeerLostError& error) {
    return report(TUTTI_PEER_LOST, error.what());
  } catch (const TimeoutError& error) {
    return report(TUTTI_TIMEOUT, error.what());
  } catch (const DivergenceError& error) {
    return report(TUTTI_DIVERGED, error.what());
  } catch (const OutOfMemoryError& error) {
    return report(TUTTI_OUT_OF_MEMORY, error.what());
  } catch (const SystemError& error) {
    return report(TUTTI_SYSTEM_ERROR, error.what());
  } catch (const Error& error) {
    return report(TUTTI_OTHER_ERROR, error.what());
  } catch (const std::bad_alloc&) {
    return report(TUTTI_OUT_OF_MEMORY, "out of memory");
  } catch (const std::length_error&) {
    return report(TUTTI_OUT_OF_MEMORY, "a size is too large to allocate");
  } catch (const std::exception& error) {
    return report(TUTTI_INTERNAL_ERROR, error.what());
  } catch (...) {
    return report(TUTTI_INTERNAL_ERROR, "an exception of an unknown type");
  }
}

void throw_result(tutti_result_t result, const std::string& message) {
  switch (result) {
    case TUTTI_INVALID_ARGUMENT: throw InvalidArgument(message);
    case TUTTI_MISMATCH: throw MismatchError(message);
    case TUTTI_PEER_LOST: throw PeerLostError(message);
    case TUTTI_TIMEOUT: throw TimeoutError(message);
    case TUTTI_SYSTEM_ERROR: throw SystemError(message);
    case TUTTI_DIVERGED: throw DivergenceError(message);
    case TUTTI_OUT_OF_MEMORY: throw std::bad_alloc();
    case TUTTI_INTERNAL_ERROR: throw std::logic_error(message);
    default: throw Error(message);
  }
}

void check_callback(tutti_result_t result, const char* name) {
  if (result != TUTTI_SUCCESS)
    throw_result(result, fmt::format("the callback `{}` has returned {} ({})", name, result,
                                     tutti_result_string(result)));
}

void check_array(const void* first, std::size_t count, const char* name) {
  constexpr std::size_t max_count = std::size_t{1} << 48U;
  base::require(count <= max_count, "`{}` has {} elements, which do not fit in memory", name, count);
  base::require(first != nullptr || count == 0, "`{}` is a null pointer, but should have {} elements", name,
                count);
}

std::optional<Order> order_from(tutti_order_t order) {
  switch (enumerator(order, TUTTI_ORDER_LEVELS, "order")) {
    case TUTTI_ORDER_LEVELS: return Order::levels;
    case TUTTI_ORDER_CANONICAL: return Order::canonical;
    case TUTTI_ORDER_ANY: return Order::any;
    default: return {};
  }
}

std::size_t stated_size(const void* given, const char* name) {
  constexpr std::size_t max_size = 1024;
  const std::size_t size = required(static_cast<const std::size_t*>(given), name);
  // Reject the size of a pointer: the typo sizeof(&config) would silently drop every setting.
  base::require(size > sizeof size && size <= max_size && size % sizeof size == 0,
                "`{}` has the struct_size {}; initialize it with its TUTTI_…_INIT macro, or set that field "
                "to the size of the struct",
                name, size);
  return size;
}

void copy_struct(const void* given, void* known, std::size_t known_size, const char* name) {
  const std::string_view bytes(static_cast<const char*>(given), stated_size(given, name));
  base::require(
      bytes.find_first_not_of('\0', known_size) == std::string_view::npos,
      "`{}` sets a field after its first {} bytes, which tutti {} does not know; install a newer library",
      name, known_size, version);
  bytes.copy(static_cast<char*>(known), known_size);
}

}  // namespace tutti::c_api

using namespace tutti;
using namespace tutti::c_api;

const char* tutti_version() {
  return version;
}

const char* tutti_result_string(tutti_result_t result) {
  static constexpr std::array names{"TUTTI_SUCCESS",       "TUTTI_INVALID_ARGUMENT", "TUTTI_MISMATCH",
                                    "TUTTI_PEER_LOST",     "TUTTI_TIMEOUT",          "TUTTI_SYSTEM_ERROR",
                                    "TUTTI_OUT_OF_MEMORY", "TUTTI_OTHER_ERROR",      "TUTTI_INTERNAL_ERROR",
                                    "TUTTI_DIVERGED"};
  const auto index = static_cast<std::size_t>(result);
  return index < names.size() ? names[index] : "unknown result";
}

const char* tutti_last_error() {
  return last_error.data();
}
