#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <string_view>
#include <utility>

namespace tutti::base {

/// Log levels, most severe first.
enum class Level : std::uint8_t { error, warning, info };

/// Writes messages to standard error, one line each, such as "tutti [rank 3 of 8, node7] warning: …". The
/// object is passed to the code that needs it; there is no global log. Thread-safe.
class Log {
 public:
  /// Writes messages up to `level`. `where` is the text in brackets.
  Log(Level level, std::string where) : level_(level), where_(std::move(where)) {}

  /// Whether messages of this level are written.
  bool is_enabled(Level level) const { return level <= level_; }

  /// Formats and writes a message if its level is enabled.
  template <class... Args>
  void operator()(Level level, fmt::format_string<Args...> format, Args&&... args) const {
    if (is_enabled(level)) write(level, fmt::format(format, std::forward<Args>(args)...));
  }

  /// Does the same, but only for the first message with this format. Copies of a log count together.
  template <class... Args>
  void once(Level level, fmt::format_string<Args...> format, Args&&... args) const {
#if FMT_VERSION >= 100000
    const fmt::string_view text = format.get();
#else
    const fmt::string_view text = format;
#endif
    if (is_enabled(level) && is_first({text.data(), text.size()}))
      write(level, fmt::format(format, std::forward<Args>(args)...));
  }

 private:
  /// Formats of messages that were written once.
  struct Written {
    std::mutex mutex;
    std::set<std::string, std::less<>> formats;
  };

  void write(Level level, std::string_view text) const;
  bool is_first(std::string_view format) const;

  Level level_;
  std::string where_;
  std::shared_ptr<Written> written_ = std::make_shared<Written>();
};

/// Parses "error", "warning" or "info". Throws InvalidArgument for any other text.
Level level_from(std::string_view name);

}  // namespace tutti::base
