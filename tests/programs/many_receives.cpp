// many_receives COUNT ORDER: sends so many messages to the own rank, each with a tag of its own. With the
// order `posted`, all receives wait for their messages, and with `unexpected`, all messages for their
// receives.
#include <cstdint>
#include <exception>
#include <iostream>
#include <span>
#include <string>
#include <tutti/tutti.hpp>
#include <vector>

int main(int argc, char* argv[]) {
  try {
    const std::span arguments(argv, static_cast<std::size_t>(argc));
    if (arguments.size() != 3) return 2;
    const auto count = static_cast<std::uint32_t>(std::stoul(arguments[1]));
    const bool posts_first = std::string(arguments[2]) == "posted";
    tutti::Session session;
    tutti::Communicator& world = session.world();
    std::vector<std::uint32_t> values(count);
    std::vector<tutti::Work> works;
    const auto post = [&] {
      for (std::uint32_t tag = count; tag-- > 0;) works.push_back(world.receive_async(values[tag], {}, tag));
    };
    if (posts_first) post();
    for (std::uint32_t tag = 0; tag < count; ++tag) {
      world.send(tag, 0, tag);
      if (posts_first) works.front().test();  // a pass of the progress engine
    }
    if (!posts_first) post();
    for (tutti::Work& work : works) work.wait();
    for (std::uint32_t tag = 0; tag < count; ++tag) {
      if (values[tag] != tag) return 1;
    }

  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
