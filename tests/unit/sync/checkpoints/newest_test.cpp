#include "checkpoints/newest.hpp"

#include <filesystem>
#include <string>
#include <string_view>

#include "base/file.hpp"
#include "checkpoints/pointer.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/local.hpp"
#include "unit/sync/checkpoints/files.hpp"

namespace tutti::checkpoints::test {
namespace {

/// Each letter is a node with one rank and a directory of its own.
class Nodes {
 public:
  std::string path(const std::string& name) const { return folder_.path(name); }

  void save_on(std::string_view nodes, std::uint64_t step, const Label& run) const {
    run_local(static_cast<Rank>(nodes.size()), {}, [&](Communicator& world) {
      Store store = store_in(directory_of(nodes, world), Writers::lock_holder);
      const State checkpoint = checkpoint_at(step, run);
      if (world.rank() == 0) store.write(checkpoint);
      store.publish(world, label_of(checkpoint));
    });
  }

  /// Returns the step at which a job on these nodes begins.
  std::uint64_t resume_on(std::string_view nodes) const {
    std::uint64_t step = 0;
    run_local(static_cast<Rank>(nodes.size()), {}, [&](Communicator& world) {
      const std::optional<Newest> newest = find_newest(world, directory_of(nodes, world), check_version);
      if (newest && world.rank() == newest->source) step = newest->found.checkpoint.integer("step");
    });
    return step;
  }

 private:
  std::string directory_of(std::string_view nodes, const Communicator& world) const {
    return path({nodes[static_cast<std::size_t>(world.rank())]});
  }

  Folder folder_;
};

}  // namespace

TEST_CASE("a job that lacks the node with the newest checkpoint is refused") {
  const Label run = GENERATE(Label{.run_id = 7}, Label{.position = {.run_number = 7}});
  const Nodes nodes;
  nodes.save_on("abc", 5, run);
  CHECK_THROWS_WITH(nodes.resume_on("db"), ContainsSubstring("is that of step 5 on the node"));
  CHECK(nodes.resume_on("bca") == 5);
  nodes.save_on("bca", 9, run);
  CHECK_THROWS_WITH(nodes.resume_on("ac"), ContainsSubstring("is that of step 9 on the node"));
  CHECK(nodes.resume_on("ab") == 9);
  CHECK(nodes.resume_on("de") == 0);
}

TEST_CASE("a job does not choose between two runs, unless one was begun to overwrite the other") {
  const bool overwrites = GENERATE(false, true);
  const Nodes nodes;
  nodes.save_on("ab", 400, {.position = {.run_number = 1}});
  nodes.save_on("cd", 30, {.position = {.run_number = 2}, .overwrites = overwrites});
  CHECK_THROWS_WITH(nodes.resume_on("ad"), ContainsSubstring("step 30 on the node"));
  if (overwrites) {
    for (const char* const job : {"ac", "ca", "cb"}) CHECK(nodes.resume_on(job) == 30);
    return;
  }
  for (const char* const job : {"ac", "ca", "cb"})
    CHECK_THROWS_WITH(nodes.resume_on(job), ContainsSubstring("step 400 on"));
  std::filesystem::rename(nodes.path("c"), nodes.path("unwanted"));
  CHECK(nodes.resume_on("ca") == 400);
}

TEST_CASE("a checkpoint of a newer release stops a job on any rank, and is not taken for damage") {
  const Nodes nodes;
  for (const std::uint64_t step : {1, 2}) nodes.save_on("a", step, {.run_id = 7});
  const std::string file = nodes.path("a/checkpoint.tutti");
  SECTION("its contents are newer") {
    State checkpoint = checkpoint_at(2);
    base::stamp(checkpoint, {test_format.kind, test_format.version + 1});
    checkpoint.save(file);
  }
  SECTION("its container is newer") {
    std::string bytes(*base::map_file(file));
    const std::string_view version = R"("tutti.format":"1")";
    bytes.replace(bytes.find(version), version.size(), R"("tutti.format":"2")");
    base::write_atomically(file, {std::as_bytes(std::span(bytes))});
  }
  for (const char* const job : {"a", "ba"})
    CHECK_THROWS_WITH(nodes.resume_on(job), ContainsSubstring("written by a newer release"));
}

TEST_CASE("a pointer of version 1 is read, and one that is newer or damaged is never ignored") {
  const Pointer old = Pointer::parse("400 node7 12345\n", "it");
  CHECK((old.label == Label{.position = {.step = 400}, .run_id = 12345} && old.node == "node7"));
  CHECK_THROWS_WITH(Pointer::parse("checkpoint-pointer 3 9.0.0\n", "it"),
                    ContainsSubstring("newer release of tutti (9.0.0)"));
  for (const char* const text : {"", "400", "checkpoint-pointer 2 0.6.0\n400 node7"})
    CHECK_THROWS_WITH(Pointer::parse(text, "it"), ContainsSubstring("it is damaged"));
}

}  // namespace tutti::checkpoints::test
