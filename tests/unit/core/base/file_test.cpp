#include "base/file.hpp"

#include <fmt/format.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <iterator>
#include <string>

#include "base/host.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "tutti/error.hpp"

using namespace tutti;

namespace {

std::string read(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  return {std::istreambuf_iterator<char>(file), std::istreambuf_iterator<char>()};
}

std::span<const std::byte> bytes_of(const std::string& text) {
  return std::as_bytes(std::span(text));
}

}  // namespace

TEST_CASE("writing a file replaces it completely and leaves no temporary file") {
  const Folder folder;
  const std::string path = folder.write("state", "an older and longer one");
  const std::string first = "new";
  const std::string second = "er";
  base::write_atomically(path, {bytes_of(first), {}, bytes_of(second)});
  CHECK(read(path) == "newer");
  CHECK(std::distance(std::filesystem::directory_iterator(folder.path()), {}) == 1);
}

TEST_CASE("writing a file follows no link that somebody has put into its folder") {
  const Folder folder;
  const std::string victim = folder.write("victim", "my thesis");
  const std::string path = folder.path("state");
  std::filesystem::create_symlink(victim, path);
  std::filesystem::create_symlink(victim, fmt::format("{}.{}.{}.new", path, base::host_name(), getpid()));
  const std::string contents = "new";
  base::write_atomically(path, {bytes_of(contents)});
  CHECK(read(path) == "new");
  CHECK(read(victim) == "my thesis");
}

TEST_CASE("temporary files of killed processes are removed, those of running ones are kept") {
  const Folder folder;
  const std::string path = folder.path("state");
  // Linux numbers processes up to 2^22.
  folder.write(fmt::format("state.{}.{}.new", base::host_name(), 1 << 23), "abandoned");
  folder.write(fmt::format("state.{}.{}.new", base::host_name(), getppid()), "in use");
  folder.write("state.another-host.1.new", "in use there");
  folder.write(fmt::format("other.{}.{}.new", base::host_name(), 1 << 23), "of another file");
  base::write_atomically(path, {});
  CHECK(std::distance(std::filesystem::directory_iterator(folder.path()), {}) == 4);
}

TEST_CASE("a file that cannot be written is named, and its old content is kept") {
  const Folder folder;
  CHECK_THROWS_WITH(base::write_atomically(folder.path("not/there"), {}), ContainsSubstring("not/there"));
  std::filesystem::create_directories(folder.path("taken/by"));
  CHECK_THROWS_AS(base::write_atomically(folder.path("taken"), {}), SystemError);
  CHECK(std::distance(std::filesystem::directory_iterator(folder.path()), {}) == 1);
}

TEST_CASE("a file that is written piece by piece appears only when it is complete") {
  const Folder folder;
  const std::string path = folder.write("state", "old");
  const auto fail = [](const base::ByteWriter& write) {
    write(bytes_of("new"));
    throw TimeoutError("a rank does not answer");
  };
  CHECK_THROWS_AS(base::stream_atomically(path, fail), TimeoutError);
  CHECK(read(path) == "old");
  CHECK(std::distance(std::filesystem::directory_iterator(folder.path()), {}) == 1);
}

TEST_CASE("a mapped file keeps its contents when another one replaces it") {
  const Folder folder;
  const std::string path = folder.write("state", "old");
  const auto old = base::map_file(path);
  base::write_atomically(path, {bytes_of("newer")});
  CHECK(*old == "old");
  CHECK(*base::map_file(path) == "newer");
  CHECK(base::map_file(folder.write("empty", ""))->empty());
  CHECK_THROWS_WITH(base::map_file(folder.path("none")), ContainsSubstring("cannot open"));
  CHECK_THROWS_WITH(base::map_file(folder.path()), ContainsSubstring("is a directory"));
}
