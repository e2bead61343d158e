#include "transport/tcp/pipe.hpp"

#include <fcntl.h>
#include <sys/inotify.h>
#include <unistd.h>

#include <algorithm>
#include <vector>

#include "base/random.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"

using namespace tutti;
using transport::Pipe;

TEST_CASE("a pipe delivers all bytes in order, in both directions and across the end of its rings",
          "[real-time]") {
  const auto first = Pipe::create(Pipe::min_ring_bytes, 0);
  const auto second = Pipe::open(first->offer());
  REQUIRE(second);
  first->withdraw_offer();
  std::vector<std::byte> sent(20 * Pipe::min_ring_bytes);
  for (std::size_t i = 0; i < sent.size(); ++i) sent[i] = static_cast<std::byte>(base::mix(i));
  for (const auto& [writer, reader] :
       {std::pair(first.get(), second.get()), std::pair(second.get(), first.get())}) {
    std::vector<std::byte> received(sent.size());
    for (std::size_t written = 0, read = 0, turn = 0; read < sent.size(); ++turn) {
      const auto part =
          std::span(sent).subspan(written, std::min(sent.size() - written, base::mix(turn) % 50'000));
      const std::size_t header = std::min<std::size_t>(part.size(), 72);
      written += writer->write(part.first(header), part.subspan(header));
      read += reader->read(
          std::span(received).subspan(read, std::min(sent.size() - read, base::mix(~turn) % 20'000)));
    }
    CHECK(received == sent);
    CHECK_FALSE(reader->has_input());
  }
}

TEST_CASE("a full pipe has room for a header, and its ends wake each other once", "[real-time]") {
  const auto writer = Pipe::create(Pipe::min_ring_bytes, 0);
  const auto reader = Pipe::open(writer->offer());
  std::vector<std::byte> bytes(Pipe::min_ring_bytes);
  CHECK(reader->prepare_sleep(false));
  CHECK(writer->write({}, bytes) < bytes.size());
  CHECK(writer->must_wake());
  CHECK_FALSE(writer->must_wake());
  CHECK_FALSE(reader->prepare_sleep(false));
  CHECK(writer->write({}, bytes) == 0);
  CHECK(writer->write(std::span(bytes).first(72), {}) == 72);
  CHECK(writer->prepare_sleep(true));
  reader->read(bytes);
  CHECK(reader->must_wake());
  CHECK_FALSE(writer->prepare_sleep(true));
}

TEST_CASE("an offer opens no other file than its pipe", "[real-time]") {
  const auto pipe = Pipe::create(Pipe::min_ring_bytes, 0);
  const auto other = Pipe::create(Pipe::min_ring_bytes, 0);
  const transport::Descriptor device(open("/dev/zero", O_RDWR | O_CLOEXEC));
  const Folder folder;
  const transport::Descriptor notes(open(folder.write("notes", "my thesis").c_str(), O_RDONLY | O_CLOEXEC));
  const transport::Descriptor writers(inotify_init1(IN_NONBLOCK | IN_CLOEXEC));
  REQUIRE(inotify_add_watch(writers.number(), folder.path("notes").c_str(), IN_CLOSE_WRITE) >= 0);
  const auto opens = [&](const auto& change) {
    Pipe::Offer offer = pipe->offer();
    change(offer);
    return Pipe::open(offer) != nullptr;
  };
  CHECK(opens([](Pipe::Offer&) {}));
  CHECK_FALSE(opens([&](Pipe::Offer& offer) { offer.descriptor = other->offer().descriptor; }));
  CHECK_FALSE(opens([&](Pipe::Offer& offer) { offer.descriptor = device.number(), offer.nonce = {}; }));
  CHECK_FALSE(opens([&](Pipe::Offer& offer) { offer.descriptor = notes.number(); }));
  inotify_event event{};
  CHECK(read(writers.number(), &event, sizeof event) < 0);
  CHECK_FALSE(opens([](Pipe::Offer& offer) { offer.process = -1; }));
  CHECK_FALSE(opens([](Pipe::Offer& offer) { offer.ring_bytes *= 2; }));
  CHECK_FALSE(Pipe::create(Pipe::min_ring_bytes, 1000));
}
