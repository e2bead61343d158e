#include "train/checkpoints/run_state.hpp"

#include <algorithm>
#include <vector>

#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::train;

TEST_CASE("a checkpoint contains the states of all ranks, and each rank gets its own back") {
  run_local(3, {}, [](Communicator& world) {
    // The states have different sizes, and some are longer than a message.
    const std::vector<float> values(static_cast<std::size_t>(world.rank()) * 1'500'000 + 1,
                                    static_cast<float>(world.rank()) + 0.5F);
    Checkpoint own{.step = static_cast<std::uint64_t>(world.rank()) + 10};
    own.arrays.emplace_back("parameters", values);
    const std::vector<float> mean{1, 2};
    Checkpoint::RemoteArrays common{
        .sizes = {{"momentum", mean.size()}},
        .read = [&](const base::ByteWriter& write) { write(std::as_bytes(std::span(mean))); }};
    RankStates states(world, own, std::move(common));
    std::string file;
    if (world.rank() == 0) {
      const std::vector<float> replaced(7);
      Checkpoint whole{.step = 5};
      whole.arrays = {{"parameters", mean}, {"momentum", replaced}};
      states.add_to(whole);
      const EncodedCheckpoint encoded(whole);
      file = encoded.text();
      CHECK(file.size() == encoded.size());
      CHECK(encoded.text() == file);  // another attempt, for example after the disk was full
    }
    states.finish();
    Checkpoint found;
    if (world.rank() == 0) found = decode(file, "file");
    if (world.rank() == 0) {
      CHECK(found.replicas == 3);
      CHECK(std::ranges::equal(find_array(found, "momentum").value(), mean));
    }
    const Checkpoint back = receive_state(world, found, "file");
    CHECK(back.step == own.step);
    CHECK(std::ranges::equal(find_array(back, "parameters").value(), values));
  });
}
