#include "base/options.hpp"

#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <cstdlib>
#include <limits>
#include <sstream>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/spelling.hpp"

namespace tutti::base {
namespace {

/// Returns the variables of tutti that are not empty. Throws InvalidArgument for a misspelled one.
OptionParser own_variables() {
  if (const std::string message = misspelled_variable(); !message.empty()) throw InvalidArgument(message);
  std::map<std::string, std::string, std::less<>> given;
  for (const std::string& name : environment_with_prefix("TUTTI_")) {
    std::string value = environment(name.c_str()).value_or("");
    if (!value.empty()) given.emplace(name, std::move(value));
  }
  return {"environment", std::move(given)};
}

/// Reads the value of TUTTI_TUNE, such as "segment=256K:in-flight=4".
void read_tuning(const std::string& text, CoreOptions& options) {
  const std::string variable = fmt::format("TUTTI_TUNE='{}'", text);
  OptionParser parts(variable, text);
  // A size that is not given is 0, which lets the library select it.
  const auto bytes = [&](const char* name, std::uint64_t min, std::uint64_t max) -> std::uint64_t {
    const std::string given = parts.text(name, "");
    if (given.empty()) return 0;
    const std::string what = fmt::format("{}: {}", variable, name);
    const std::uint64_t value = parse_bytes(given, what);
    require(value >= min && value <= max, "{}='{}': expected {} to {} bytes", what, given, min, max);
    return value;
  };
  options.segment_bytes = bytes("segment", 0, std::numeric_limits<std::uint64_t>::max());
  options.segments_in_flight = static_cast<std::uint32_t>(parts.number("in-flight", 0, 0, 64));
  options.message_bytes = bytes("message", 1, 1 << 30);
  options.shm_chunk_bytes = bytes("chunk", 4096, 64 << 20);
  parts.finish();
}

}  // namespace

std::optional<std::string> environment(const char* name) {
  const char* value =
      std::getenv(name);  // NOLINT(concurrency-mt-unsafe): tutti writes it only just before MPI_Init
  if (value == nullptr) return std::nullopt;
  return std::string(value);
}

std::vector<std::string> environment_with_prefix(std::string_view prefix) {
  std::vector<std::string> names;
  for (char** entry = environ; entry != nullptr && *entry != nullptr; ++entry) {
    const std::string_view text(*entry);
    if (text.starts_with(prefix)) names.emplace_back(text.substr(0, text.find('=')));
  }
  std::sort(names.begin(), names.end());
  return names;
}

std::string without_brackets(const std::string& host) {
  return host.starts_with('[') && host.ends_with(']') ? host.substr(1, host.size() - 2) : host;
}

std::uint64_t parse_bytes(std::string_view text, std::string_view what) {
  std::uint64_t value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  std::string_view unit = text.substr(static_cast<std::size_t>(end - text.data()));
  int shift = -1;
  if (unit.empty() || unit == "B" || unit == "b") {
    shift = 0;
  } else {
    constexpr std::string_view letters = "kKmMgGtT";
    const auto at = letters.find(unit.front());
    const std::string_view rest = unit.substr(1);
    if (at != std::string_view::npos &&
        (rest.empty() || rest == "B" || rest == "b" || rest == "iB" || rest == "i")) {
      shift = 10 * (static_cast<int>(at) / 2 + 1);
    }
  }
  require(error == std::errc() && shift >= 0 && value <= (~std::uint64_t{0} >> shift),
          "{}='{}': expected a number of bytes such as 65536, 64K, 4M or 1GiB", what, text);
  return value << shift;
}

double parse_rate(std::string_view text, std::string_view what) {
  double value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  std::string unit(text.substr(static_cast<std::size_t>(end - text.data())));
  std::ranges::transform(unit, unit.begin(),
                         [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
  if (unit.ends_with("/s")) unit.resize(unit.size() - 2);
  double bits = 0;
  if (unit == "kbit") bits = 1e3;
  if (unit == "mbit") bits = 1e6;
  if (unit == "gbit") bits = 1e9;
  require(error == std::errc() && bits > 0 && value > 0 && value < 1e6,
          "{}='{}': expected a bandwidth such as 100mbit, 1gbit or 2.5gbit", what, text);
  return value * bits / 8;
}

NetworkOptions NetworkOptions::from_environment(bool reads_gloo) {
  OptionParser variables = own_variables();
  NetworkOptions options;
  const bool names_interface = !variables.text("TUTTI_INTERFACE", "").empty();
  options.interface_variable = names_interface || !reads_gloo ? "TUTTI_INTERFACE" : "GLOO_SOCKET_IFNAME";
  options.interface = environment(options.interface_variable.c_str()).value_or("");
  if (const std::string ports = variables.text("TUTTI_PORTS", ""); !ports.empty()) {
    const std::size_t dash = ports.find('-');
    const std::string last = dash == std::string::npos ? ports : ports.substr(dash + 1);
    require(read_number(ports.substr(0, dash), options.first_port) && read_number(last, options.last_port) &&
                options.first_port > 0 && options.first_port <= options.last_port,
            "TUTTI_PORTS='{}': expected a port or a range of ports from 1 to 65535, such as 29501-29600",
            ports);
  }
  const std::string address = variables.text("TUTTI_ADDRESS", "");
  options.address = without_brackets(address);
  require(std::ranges::count(options.address, ':') != 1 &&
              options.address.find_first_of("[] ,/") == std::string::npos,
          "TUTTI_ADDRESS='{}': expected one host name or address, without a port; TUTTI_PORTS sets the ports",
          address);
  options.secret_file = variables.text("TUTTI_SECRET_FILE", "");
  options.encrypts = variables.flag("TUTTI_ENCRYPT", true);
  require(variables.text("TUTTI_ENCRYPT", "") != "on" || options.secret_file != "off",
          "TUTTI_ENCRYPT=on needs a secret, but TUTTI_SECRET_FILE is 'off'; unset one of them");
  const std::string timeout = variables.text("TUTTI_HOST_TIMEOUT", "120");
  double seconds = 0;
  // Linux itself gives up a connection after 924 s of retransmissions.
  require(read_number(timeout, seconds) && seconds >= 1 && seconds <= 800,
          "TUTTI_HOST_TIMEOUT='{}': expected seconds, from 1 to 800", timeout);
  options.host_timeout = Seconds(seconds);
  options.connections =
      static_cast<std::uint32_t>(variables.number("TUTTI_CONNECTIONS", 0, 0, max_connections));
  return options;
}

CoreOptions CoreOptions::from_environment() {
  OptionParser variables = own_variables();
  CoreOptions options;
  if (!variables.text("TUTTI_ORDER", "").empty())
    options.order = order_from(variables.choice("TUTTI_ORDER", {"levels", "canonical", "any"}));
  options.site = variables.text("TUTTI_SITE", "");
  options.algorithm = variables.text("TUTTI_ALGORITHM", "");
  if (const std::string link = variables.text("TUTTI_EMULATE_LINK", ""); !link.empty())
    options.link = parse_link(link, "TUTTI_EMULATE_LINK");
  read_tuning(variables.text("TUTTI_TUNE", ""), options);
  const std::string timeout = variables.text("TUTTI_TIMEOUT", "0");
  double seconds = 0;
  require(read_number(timeout, seconds) && seconds >= 0 && seconds < 1e9,
          "TUTTI_TIMEOUT='{}': expected seconds, 0 (no limit) or more", timeout);
  options.timeout = Seconds(seconds);
  // The variable belongs to OpenMP, which allows a list for nested loops and reports invalid values itself.
  std::istringstream threads(environment("OMP_NUM_THREADS").value_or(""));
  if (int count = 0; threads >> count && count > 0) options.threads = static_cast<unsigned>(count);
  options.shared_memory = variables.flag("TUTTI_SHM", true);
  // find_launcher() reads these two, but reports no errors.
  variables.choice("TUTTI_MPI", {"on", "off"});
  variables.choice("TUTTI_ALONE", {"off", "on"});
  options.tcp = variables.flag("TUTTI_TCP", true);
  const auto flag_or_auto = [](const std::string& value) {
    return value == "auto" ? std::nullopt : std::optional(value == "on");
  };
  options.cuda_aware = flag_or_auto(variables.choice("TUTTI_CUDA_AWARE", {"off", "on", "auto"}));
  options.nccl = flag_or_auto(variables.choice("TUTTI_NCCL", {"auto", "on", "off"}));
  options.shared_limit = parse_bytes(variables.text("TUTTI_SHM_LIMIT", "0"), "TUTTI_SHM_LIMIT");
  options.profile = variables.text("TUTTI_TUNING_FILE", "");
  options.trace = variables.text("TUTTI_TRACE", "");
  if (options.trace == "off") options.trace.clear();
  options.log_level = variables.choice("TUTTI_LOG_LEVEL", {"warning", "error", "info"});
  if (const auto cache = environment("XDG_CACHE_HOME"); cache && !cache->empty())
    options.cache_folder = *cache + "/tutti";
  else if (const auto home = environment("HOME"); home && !home->empty())
    options.cache_folder = *home + "/.cache/tutti";
  return options;
}

Seconds parse_time(std::string_view text, std::string_view what) {
  double value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  const std::string_view unit = text.substr(static_cast<std::size_t>(end - text.data()));
  const double scale = unit == "us" ? 1e-6 : unit == "ms" ? 1e-3 : unit == "s" ? 1.0 : 0.0;
  require(error == std::errc() && scale > 0 && value >= 0 && value * scale <= 60,
          "{}='{}': expected a time of at most one minute, such as 50us, 1ms or 0.5s", what, text);
  return Seconds(value * scale);
}

EmulatedLink parse_link(std::string_view text, std::string_view what) {
  EmulatedLink link{.text = std::string(text)};
  std::string_view rest = text;
  bool more = true;
  for (std::size_t place = 0; more; ++place) {
    const std::size_t comma = rest.find(',');
    const std::string_view part = rest.substr(0, comma);
    more = comma != rest.npos;
    if (more) rest.remove_prefix(comma + 1);
    const std::size_t equals = part.find('=');
    const std::string_view name = equals == part.npos ? "" : part.substr(0, equals);
    const std::string_view value = equals == part.npos ? part : part.substr(equals + 1);
    if (place == 0) {
      link.bytes_per_second = parse_rate(part, what);
    } else if (name == "jitter") {
      link.jitter = parse_time(value, what);
    } else if (name == "burst") {
      link.burst = parse_bytes(value, what);
    } else if (name == "seed") {
      require(read_number(value, link.seed), "{}='{}': invalid seed '{}': expected a whole number", what,
              text, value);
    } else if (name.empty() && place == 1) {
      link.delay = parse_time(part, what);
    } else {
      fail<InvalidArgument>(
          "{}='{}': invalid part '{}': expected RATE[,DELAY][,jitter=TIME][,burst=BYTES][,seed=NUMBER]", what,
          text, part);
    }
  }
  return link;
}

}  // namespace tutti::base
