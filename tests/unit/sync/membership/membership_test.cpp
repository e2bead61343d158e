// Tests elastic runs whose processes are threads. One that throws has died: its connections and its port
// close.
#include "tutti/membership.hpp"

#include <atomic>
#include <fstream>
#include <future>
#include <list>
#include <thread>

#include "bootstrap/measured_networks.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/ledger.hpp"
#include "membership/member.hpp"
#include "net/tls.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"
#include "support/variable.hpp"
#include "tutti/reducer.hpp"
#include "tutti/shards.hpp"
#include "unit/sync/membership/etcd.hpp"

using namespace tutti;

namespace {

struct Dies {};

/// Called before each step.
using Hook = std::function<void(Membership& members, Communicator& group, std::uint64_t step)>;

constexpr std::uint64_t all_steps = 30;

/// Trains a small model, whose sums round in every addition. Returns it, or nothing if this process has died
/// or was a spare.
std::vector<float> train_model(const std::string& store, MembershipOptions options, const Hook& hook = {},
                               std::uint64_t steps = all_steps) {
  constexpr std::size_t shards = 8;
  std::vector<float> model(100, 0.5F);
  std::uint64_t step = 0;
  const auto train = [&](Membership& members, Communicator& group) {
    std::vector<float> received = model;
    std::uint64_t received_step = step;
    group.broadcast(received, 0);
    group.broadcast(received_step, 0);
    model = received;
    step = received_step;
    Reducer reducer(group, {{"model", model.size()}, {"regroup", 1}}, {.op = Op::sum, .shards = shards});
    const Shards own = shards_of_rank(shards, group.rank(), group.size());
    for (bool regroups = false; step < steps && !regroups; ++step) {
      if (hook) hook(members, group, step);
      for (std::size_t shard = own.first; shard < own.last; ++shard) {
        reducer.gradient(1)[0] = members.someone_waits() ? 1 : 0;
        for (std::size_t i = 0; i < model.size(); ++i)
          reducer.gradient(0)[i] = model[i] / 7 - 1.0F / static_cast<float>(3 + i + shard * 5 + step);
        reducer.ready(1);
        reducer.ready(0);
      }
      reducer.finish();
      for (std::size_t i = 0; i < model.size(); ++i) model[i] -= 0.1F * reducer.gradient(0)[i];
      regroups = reducer.gradient(1)[0] > 0;
    }
    return step == steps;
  };
  try {
    Membership members(open_store(store), options);
    return members.run(step, [&](Communicator& group) { return train(members, group); })
               ? model
               : std::vector<float>();
  } catch (const Dies&) {
    return {};
  }
}

std::vector<float> undisturbed_model(std::uint64_t steps = all_steps) {
  const Folder folder;
  return train_model(folder.path("store"), {}, {}, steps);
}

/// Processes of one run.
class Processes {
 public:
  explicit Processes(std::string store) : store_(std::move(store)) {}

  void start(int count, const MembershipOptions& options, const Hook& hook = {},
             std::uint64_t steps = all_steps) {
    for (int i = 0; i < count; ++i)
      all_.push_back(std::async(std::launch::async, train_model, store_, options, hook, steps));
  }

  /// Waits for all, and returns how many have completed the run. They must have the undisturbed model.
  int finishers(std::uint64_t steps = all_steps) {
    int count = 0;
    for (auto& process : all_) {
      const std::vector<float> model = process.get();
      if (!model.empty()) CHECK(model == undisturbed_model(steps));
      count += model.empty() ? 0 : 1;
    }
    all_.clear();
    return count;
  }

 private:
  std::string store_;
  std::list<std::future<std::vector<float>>> all_;
};

void spin_until(const std::function<bool()>& condition) {
  while (!condition()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

/// Rank 0 dies in step 10. In step 20 the others wait until a newcomer has asked to join.
void check_death_and_arrival(const std::string& store, const std::function<void()>& before_death = {}) {
  std::atomic<bool> has_died = false;
  std::atomic<bool> is_at_20 = false;
  std::string changes[2];
  const Hook hook = [&](Membership& members, Communicator& group, std::uint64_t step) {
    if (step == 10 && group.rank() == 0 && !has_died.exchange(true)) {
      if (before_death) before_death();
      throw Dies{};
    }
    if ((step == 20 || step == 21) && group.rank() == 0) changes[step - 20] = members.change();
    if (step != 20) return;
    is_at_20 = true;
    if (group.rank() == 0) spin_until([&] { return members.someone_waits(); });
  };
  Processes processes(store);
  processes.start(3, {.expected_ranks = 3}, hook);
  spin_until([&] { return is_at_20.load(); });
  processes.start(1, {}, hook);
  CHECK(processes.finishers() == 3);
  CHECK_THAT(changes[0], ContainsSubstring("rank 0 (") &&
                             ContainsSubstring(") has ended; 2 ranks continue after step 10"));
  CHECK_THAT(changes[1], ContainsSubstring("has joined; 3 ranks continue after step 21"));
  CHECK(train_model(store, {}).empty());  // it comes too late
}

/// Returns the file of a folder store whose name has this ending, or an empty path.
std::filesystem::path key_file(const std::string& store, std::string_view ending) {
  for (const auto& file : std::filesystem::directory_iterator(store)) {
    if (file.path().string().ends_with(ending)) return file.path();
  }
  return {};
}

bool has_key(const std::string& store, std::string_view ending) {
  return !key_file(store, ending).empty();
}

/// Two processes take steps one by one, as far as a test allows. They must end with the undisturbed model.
struct SteppedRun {
  explicit SteppedRun(const std::string& store) : processes(store) {
    processes.start(2, {.expected_ranks = 2, .host_timeout = 4}, hook());
    advance();
  }

  Hook hook() {
    return [this](Membership& members, Communicator& group, std::uint64_t step) {
      if (group.rank() != 0) return;
      size = group.size();
      reached = step + 1;
      spin_until([&] { return step < allowed || members.someone_waits(); });
    };
  }

  void advance() {
    const std::uint64_t goal = allowed = std::max<std::uint64_t>(allowed, reached) + 1;
    spin_until([&] { return reached > goal; });
  }

  void add_newcomer() {
    processes.start(1, {.host_timeout = 4}, hook());
    spin_until([&] { return size == 3; });
  }

  int finishers() {
    allowed = all_steps;
    return processes.finishers();
  }

  std::atomic<std::uint64_t> allowed = 0;
  std::atomic<std::uint64_t> reached = 0;
  std::atomic<Rank> size = 0;
  Processes processes;
};

std::ptrdiff_t count_files(const char* folder) {
  return std::distance(std::filesystem::directory_iterator(folder), {});
}

}  // namespace

TEST_CASE("a run goes on without rank 0, takes in a newcomer, and ends with the undisturbed model") {
  const Folder folder;
  check_death_and_arrival(folder.path("store"));
}

TEST_CASE("so it does with etcd, even if that is down when the rank dies", "[slow][real-time]") {
  skip_unless(Etcd::is_installed(), "etcd is not installed");
  Etcd etcd;
  std::promise<void> is_down;
  auto run = std::async(std::launch::async, [&] {
    check_death_and_arrival(etcd.location("run"), [&] {
      etcd.stop();
      is_down.set_value();
    });
  });
  is_down.get_future().wait();
  if (is_long_test()) std::this_thread::sleep_for(std::chrono::minutes(1));  // the length of the outage
  etcd.start();
  run.get();
}

TEST_CASE("a rank that hangs is left behind, and joins again when it wakes") {
  const Folder folder;
  std::atomic<bool> has_hung = false;
  std::atomic<bool> is_left_behind = false;
  Processes processes(folder.path("store"));
  processes.start(3, {.expected_ranks = 3, .timeout = 1.25, .host_timeout = 2},
                  [&](Membership& members, Communicator& group, std::uint64_t step) {
                    if (step == 5 && group.rank() == 1 && !has_hung.exchange(true))
                      spin_until([&] { return is_left_behind.load(); });
                    if (step != 15 || group.rank() != 0 || group.size() == 3) return;
                    is_left_behind = true;
                    spin_until([&] { return members.someone_waits(); });
                  });
  CHECK(processes.finishers() == 3);
  CHECK(is_left_behind);
}

TEST_CASE("a process that takes steps each time may be left behind again and again", "[slow]") {
  const Folder folder;
  std::atomic<int> hangs = 0;
  std::atomic<int> exclusions = 0;
  const MembershipOptions options{.expected_ranks = 2, .timeout = 0.5, .host_timeout = 1};
  Processes processes(folder.path("store"));
  processes.start(2, options, [&](Membership& members, Communicator& group, std::uint64_t step) {
    if (step % 5 == 4 && group.rank() == 1 && hangs < 4) {
      const int before = exclusions;
      ++hangs;
      spin_until([&] { return exclusions > before; });
    }
    if (step % 5 != 0 || group.size() == 2) return;
    ++exclusions;
    spin_until([&] { return members.someone_waits(); });
  });
  CHECK(processes.finishers() == 2);
  CHECK(hangs == 4);
}

TEST_CASE("a roll call waits for a rank that is only busy, until the timeout of collectives") {
  skip_in_real_time();
  const Folder folder;
  const auto store = open_store(folder.path("store"));
  const Seconds roll_call(0.25);
  std::atomic<int> waits = 0;
  const auto size_after_regrouping = [&](bool is_busy) {
    Membership members(store, {.min_ranks = 1,
                               .expected_ranks = 2,
                               .host_timeout = 2 * roll_call.count(),
                               .on_wait = [&](bool) { ++waits; }});
    std::uint64_t step = 0;
    for (; members.next(step)->size() < 2; ++step) spin_until([&] { return members.someone_waits(); });
    if (is_busy) {
      // Polls slow down to ten a second, so the other rank has then waited for much longer than the roll
      // call.
      waits = 0;
      spin_until([&] {
        return waits > 18 ||
               has_key(folder.path("store"), fmt::format(".{}.decision", members.generation() + 1));
      });
    }
    const std::uint64_t generation = members.generation();
    const Rank size = members.next(step + 1)->size();
    return members.generation() == generation + 1 ? size : 0;
  };
  auto busy = std::async(std::launch::async, size_after_regrouping, true);
  CHECK(size_after_regrouping(false) == 2);
  CHECK(busy.get() == 2);
}

TEST_CASE("a newcomer that fails each generation before a step gives up, and the others make progress") {
  const Folder folder;
  const std::string store = folder.path("store");
  std::atomic<bool> has_begun = false;
  std::atomic<bool> has_given_up = false;
  Processes processes(store);
  processes.start(2, {.expected_ranks = 2}, [&](Membership& members, Communicator& group, std::uint64_t) {
    has_begun = true;
    if (group.rank() == 0) spin_until([&] { return has_given_up || members.someone_waits(); });
  });
  spin_until([&] { return has_begun.load(); });
  const auto fail = [](Membership&, Communicator&, std::uint64_t) { throw TimeoutError("too impatient"); };
  CHECK_THROWS_WITH(train_model(store, {}, fail), ContainsSubstring("has joined 3 generations in a row"));
  has_given_up = true;
  CHECK(processes.finishers() == 2);
}

TEST_CASE("a spare does not disturb the run, and takes the place of a rank that dies") {
  const Folder folder;
  std::atomic<int> polls = 0;
  std::atomic<bool> has_begun = false;
  std::atomic<std::uint64_t> last_generation = 0;
  const Hook hook = [&](Membership& members, Communicator& group, std::uint64_t step) {
    has_begun = true;
    last_generation = members.generation();
    if (step == 5) spin_until([&] { return polls > 10; });
    if (step == 9 && group.rank() == 1 && members.generation() == 1) throw Dies{};
  };
  Processes processes(folder.path("store"));
  processes.start(2, {.min_ranks = 2, .max_ranks = 2}, hook);
  spin_until([&] { return has_begun.load(); });
  processes.start(2, {.min_ranks = 2, .max_ranks = 2, .on_wait = [&](bool) { ++polls; }}, hook);
  CHECK(processes.finishers() == 2);
  CHECK(last_generation == 2);
}

TEST_CASE("a process with another identity, secret or variable is refused, and the run does not notice") {
  const Folder folder;
  const std::string store = folder.path("store");
  std::atomic<bool> has_begun = false;
  std::atomic<bool> is_refused = false;
  Processes processes(store);
  processes.start(1, {.identity = "--model 16\n--lr 0.1\n"}, [&](Membership&, Communicator&, std::uint64_t) {
    has_begun = true;
    spin_until([&] { return is_refused.load(); });
  });
  spin_until([&] { return has_begun.load(); });
  CHECK_THROWS_WITH(train_model(store, {.identity = "--model 16\n--lr 0.2\n"}),
                    ContainsSubstring("this process has --lr 0.2, but the run has --lr 0.1"));
  if (net::PreSharedKey::available()) {
    const Variable secret("TUTTI_SECRET_FILE", folder.write("secret", "0123456789abcdef").c_str());
    CHECK_THROWS_WITH(train_model(store, {.identity = "--model 16\n--lr 0.1\n"}),
                      ContainsSubstring("but the run has TUTTI_SECRET_FILE not set"));
  }
  for (const auto& [name, value] : {std::pair("TUTTI_ORDER", "any"),
                                    {"TUTTI_ALGORITHM", "ring"},
                                    {"TUTTI_ALGORITHM", "rng"},
                                    {"TUTTI_TUNE", "segment=4096"},
                                    {"TUTTI_TUNE", "in-flight=13"},
                                    {"TUTTI_TUNE", "message=65536"},
                                    {"TUTTI_SHM", "off"},
                                    {"TUTTI_TUNE", "chunk=8192"},
                                    {"TUTTI_TCP", "off"},
                                    {"TUTTI_CONNECTIONS", "2"},
                                    {"TUTTI_EMULATE_LINK", "100mbit,1ms"},
                                    {"TUTTI_TUNING_FILE", "/nonexistent"}}) {
    const Variable variable(name, value);
    CHECK_THROWS_WITH(train_model(store, {.identity = "--model 16\n--lr 0.1\n"}), ContainsSubstring(value));
  }
  CHECK_FALSE(has_key(store, ".2.entry.0"));
  is_refused = true;
  CHECK(processes.finishers() == 1);
  CHECK(train_model(store, {.identity = "another run"}) == undisturbed_model());
}

TEST_CASE("values that a stranger writes, copies or alters change no member") {
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  const Variable secret("TUTTI_SECRET_FILE", folder.write("secret", "0123456789abcdef").c_str());
  const std::string store = folder.path("store");
  REQUIRE(!train_model(folder.path("earlier"), {}).empty());
  SteppedRun run(store);
  const std::filesystem::path decision = key_file(store, ".1.decision");
  const std::string prefix = decision.string().substr(0, decision.string().rfind(".1.decision"));
  const auto contents = [](const std::filesystem::path& file) {
    std::ifstream stream(file);
    return std::string(std::istreambuf_iterator<char>(stream), {});
  };
  std::string altered = contents(decision);
  const std::uint64_t lineage = membership::Decision::decode(altered.substr(altered.find('{'))).lineage;
  altered.replace(altered.find("\"kind\":0"), 8, "\"kind\":1");
  const std::string earlier_end = contents(key_file(folder.path("earlier"), ".2.decision"));
  // Each forgery also takes the key that would replace the one before.
  for (int number = 0;
       const std::string& forged : {std::string("x"), altered, contents(decision), earlier_end}) {
    const std::string substitute = number == 0 ? "" : fmt::format("~{}", number);
    for (const char* const key : {"2.decision", "2.{:x}.entry.0", "2.{:x}.rank.1", "1.{:x}.join-request.0"})
      std::ofstream(fmt::format("{}.{}{}", prefix, fmt::format(fmt::runtime(key), lineage), substitute))
          << forged;
    std::ofstream(store + "/key-root.1" + substitute) << contents(key_file(folder.path("earlier"), "root.0"));
    ++number;
  }
  run.advance();
  run.add_newcomer();
  CHECK(has_key(store, ".2.decision~4"));
  CHECK(run.finishers() == 3);
}

TEST_CASE("ranks write a store again that has lost keys, and a newcomer joins them", "[slow]") {
  const std::string lost = GENERATE("", "root.0", ".1.decision");
  CAPTURE(lost);
  const Folder folder;
  const std::string store = folder.path("store");
  SteppedRun run(store);
  std::vector<std::filesystem::path> files(std::filesystem::directory_iterator(store), {});
  for (const auto& file : files) {
    if (file.string().ends_with(lost)) std::filesystem::remove(file);
  }
  spin_until([&] {
    return has_key(store, lost == ".1.decision" ? "root.1" : "root.0") && has_key(store, ".1.decision");
  });
  run.add_newcomer();
  CHECK(run.finishers() == 3);
}

TEST_CASE("the keys of an earlier run, written into a live one, do not end it", "[slow]") {
  namespace fs = std::filesystem;
  const bool was_restored = GENERATE(false, true);
  const bool shares_root = GENERATE(false, true);  // a writer has planted it before the run began
  CAPTURE(was_restored, shares_root);
  const Folder folder;
  const std::string store = folder.path("store");
  {
    SteppedRun earlier(store);
    if (was_restored && !shares_root) {
      fs::remove(store + "/key-root.0");
      spin_until([&] { return has_key(store, "root.0"); });
    }
    earlier.add_newcomer();
    REQUIRE(earlier.finishers() == 3);
  }
  fs::rename(store, folder.path("recorded"));
  fs::create_directory(store);
  if (shares_root) fs::copy(folder.path("recorded/key-root.0"), store);
  SteppedRun run(store);
  std::vector<fs::path> files(fs::directory_iterator(folder.path("recorded")), {});
  std::ranges::sort(files);  // the root goes last
  for (const fs::path& file : files) {
    if (!shares_root || !fs::exists(store / file.filename())) fs::rename(file, store / file.filename());
  }
  spin_until([&] { return has_key(store, "root.1"); });
  run.add_newcomer();
  CHECK(run.finishers() == 3);
}

TEST_CASE("a process that has slept through several restarts learns that the run is complete") {
  using Kind = membership::Decision::Kind;
  const Folder folder;
  const std::string store = folder.path("store");
  const MembershipOptions options{.host_timeout = 4};
  Membership sleeper(open_store(store), options);
  REQUIRE(sleeper.next(0) != nullptr);
  {
    // Real successors would first wait minutes for the sleeper.
    membership::Ledger ledger(open_store(store), {}, base::Log(base::Level::error, ""));
    membership::Position position = ledger.locate({}, false);
    for (const auto kind : {Kind::generation, Kind::generation, Kind::generation, Kind::complete}) {
      const membership::RollCall call{
          .previous = position.decision,
          .entries = {{.name = net::make_token(), .contact = net::Contact::of_this_process()}}};
      membership::Decision next = *call.decide({});
      next.kind = kind;
      next.token = net::make_token();
      next.lineage = position.decision.lineage + 1;
      if (kind == Kind::complete) next.ranks.clear();
      REQUIRE(ledger.decide(position, next));
      position = ledger.locate({}, false);
    }
  }
  CHECK(sleeper.next(5) == nullptr);
}

TEST_CASE("a second run that has begun in an emptied or replayed store gives way to the first", "[slow]") {
  /// Fails while it is switched off, as a store does for the ranks until they have a new connection.
  struct Switched final : Store {
    std::string propose(const std::string& key, const std::string& value) override {
      return reach().propose(key, value);
    }

    std::optional<std::string> find(const std::string& key) override { return reach().find(key); }

    Store& reach() { return is_on ? *inner : throw SystemError("it is switched off"); }

    std::shared_ptr<Store> inner;
    std::atomic<bool> is_on = true;
  };

  const Folder folder;
  const auto store = std::make_shared<Switched>();
  store->inner = open_store(folder.path("store"));
  REQUIRE(Membership(open_store(folder.path("earlier"))).next(0) != nullptr);
  Membership first(store, {.host_timeout = 4});
  REQUIRE(first.next(0) != nullptr);
  store->is_on = false;
  std::filesystem::remove_all(folder.path("store"));
  // The second run then has an ancestor that is older than the first.
  if (GENERATE(false, true)) std::filesystem::rename(folder.path("earlier"), folder.path("store"));
  Membership second(open_store(folder.path("store")), {.host_timeout = 4});
  REQUIRE(second.next(0) != nullptr);
  if (GENERATE(false, true)) {  // the second run writes the store again before the first
    std::filesystem::remove(folder.path("store/key-root.0"));
    spin_until([&] { return has_key(folder.path("store"), "root.0"); });
  }
  store->is_on = true;
  spin_until([&] { return second.someone_waits(); });
  CHECK_THROWS_WITH(second.next(99), ContainsSubstring("this process has step 99 of the run") &&
                                         ContainsSubstring("is training in this store"));
  CHECK_FALSE(first.someone_waits());

  // A run that has done its steps needs no store.
  store->is_on = false;
  CHECK((first.end() && first.is_complete()));
}

TEST_CASE("a process that was shown the past of a live run neither ends it nor loses its own steps",
          "[slow]") {
  namespace fs = std::filesystem;
  const Folder folder;
  const std::string store = folder.path("store");
  const std::string shown = folder.path("shown");
  const bool has_secret = GENERATE(false, true) && net::PreSharedKey::available();
  const Variable secret("TUTTI_SECRET_FILE",
                        has_secret ? folder.write("secret", "0123456789abcdef").c_str() : "");
  Membership live(open_store(store), {.host_timeout = 4});
  {
    Membership founder(open_store(store));
    REQUIRE(founder.next(0) != nullptr);
    fs::copy(store, folder.path("past"));
    auto joins = std::async(std::launch::async, [&] { live.next(0)->barrier(); });
    spin_until([&] { return founder.someone_waits(); });
    founder.next(1)->barrier();
    joins.get();
    live.abort("the founder leaves");
  }
  REQUIRE(live.next(2)->size() == 1);

  fs::create_directory_symlink(folder.path("past"), shown);
  Membership fork(open_store(shown), {.host_timeout = 4});
  const bool ends = GENERATE(false, true);
  for (std::uint64_t step = 0; fork.generation() < live.generation() + (ends ? 0 : 1); step += 50)
    fork.next(step);
  if (ends) REQUIRE(fork.end());
  const fs::path decision = key_file(shown, fmt::format(".{}.decision", live.generation() + 1));
  fs::create_hard_link(decision, store / decision.filename());
  spin_until([&] { return has_key(store, "root.1"); });
  CHECK_FALSE(live.someone_waits());
  if (ends) return;

  fs::remove(shown);
  fs::create_directory_symlink(store, shown);
  spin_until([&] { return fork.someone_waits(); });
  if (has_secret) {
    CHECK_THROWS_WITH(fork.next(500), ContainsSubstring("this process stops after step 500"));
    CHECK_FALSE(live.someone_waits());
    return;
  }
  // Without a secret, nobody is kept out anyway, so no step is lost.
  auto returns = std::async(std::launch::async, [&] { fork.next(500)->barrier(); });
  spin_until([&] { return live.someone_waits(); });
  live.next(3)->barrier();
  returns.get();
  CHECK(fork.rank() == 0);
  CHECK(membership::Member::of(fork).state_counts());
  for (Membership* const each : {&live, &fork}) each->abort("the test is over");
}

TEST_CASE("a newcomer does not replace a live rank, however late that answers the roll call", "[slow]") {
  const Folder folder;
  constexpr double host_timeout = 0.4;
  Membership live(open_store(folder.path("store")));
  REQUIRE(live.next(7) != nullptr);
  const base::SteadyClock clock;
  Seconds give_up_at = Seconds::max();
  const auto outlast_the_limit = [&](bool) {
    if (live.someone_waits()) give_up_at = std::min(give_up_at, clock.now() + Seconds(17 * host_timeout));
    if (clock.now() > give_up_at) throw Dies{};
  };
  Membership newcomer(open_store(folder.path("store")),
                      {.host_timeout = host_timeout, .on_wait = outlast_the_limit});
  CHECK_THROWS_AS(newcomer.next(0), Dies);
  CHECK_FALSE(has_key(folder.path("store"), ".2.decision"));
}

TEST_CASE("a hung rank does not keep another waiting for min_ranks forever", "[slow]") {
  const Folder folder;
  Membership hung(open_store(folder.path("store")), {.min_ranks = 2});
  Membership waiting(open_store(folder.path("store")), {.min_ranks = 2, .timeout = 2, .host_timeout = 0.5});
  auto joins = std::async(std::launch::async, [&] { hung.next(0); });
  REQUIRE(waiting.next(0) != nullptr);
  joins.get();
  waiting.abort("the other rank hangs");
  CHECK_THROWS_WITH(waiting.next(1), ContainsSubstring("fewer than 2 processes"));
  hung.abort("the test is over");
}

TEST_CASE("with a secret, a process can be probed from other hosts before it has heard of any") {
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  base::NetworkOptions options;
  options.secret_file = folder.write("secret", "0123456789abcdef");
  CHECK(membership::ControlEndpoint("", options, net::Credentials::create(options),
                                    base::Log(base::Level::error, ""))
            .entry()
            .is_open);
}

TEST_CASE("only a process itself can answer for its port") {
  skip_in_real_time();
  base::NetworkOptions options;
  options.host_timeout = Seconds(2);
  const base::Log log(base::Level::error, "");
  membership::ControlEndpoint prober("", options, net::Credentials::create(options), log);
  membership::ControlEndpoint other("", options, net::Credentials::create(options), log);
  const auto liveness_of = [&](const membership::Entry& entry) {
    prober.probe_again(entry);
    spin_until([&] {
      prober.probe({&entry, 1}, Seconds(0));
      return prober.finding(entry.name).liveness != membership::Liveness::unknown;
    });
    return prober.finding(entry.name).liveness;
  };
  const auto check = [&](const membership::Entry& entry, membership::Liveness expected) {
    CHECK(liveness_of(entry) == expected);
  };
  check(other.entry(), membership::Liveness::alive);
  membership::Entry predecessor = other.entry();
  predecessor.name = net::make_token();
  check(predecessor, membership::Liveness::ended);
  const net::Socket proxy = net::Socket::listen({"127.0.0.1", 0});
  predecessor.control.loopback = proxy.local().port;
  check(predecessor, membership::Liveness::mute);
}

TEST_CASE("the measurement of a network holds for the same hosts or fewer, and expires") {
  bootstrap::MeasuredNetworks networks;
  networks.note({"a", "b", "c"}, {}, Seconds(100));
  CHECK(networks.find({"a", "c"}, Seconds(699)));
  CHECK_FALSE(networks.find({"a", "d"}, Seconds(699)));
  CHECK_FALSE(networks.find({"a", "c"}, Seconds(700)));
}

TEST_CASE("the measurement of a thin link holds only for its hosts, and expires") {
  bootstrap::ThinLink link;
  link.note({"a", "b"}, Seconds(4), Seconds(1000));
  CHECK(link.time_between({"a", "b", "c"}, Seconds(1500)).count() == 4);
  CHECK(link.time_between({"a", "c"}, Seconds(1500)).count() == 0);
  CHECK(link.time_between({"a", "b"}, Seconds(1700)).count() == 0);
}

TEST_CASE("after an exchange that outlasts the timeout, the roll call still waits for a busy rank",
          "[slow]") {
  const Folder folder;
  const auto size_after_regrouping = [&] {
    Membership members(open_store(folder.path("store")),
                       {.expected_ranks = 2, .timeout = 4, .host_timeout = 2});
    Communicator* group = members.next(0);
    while (group->size() < 2) group = members.next(0);
    for (int part = 0; part < 8; ++part) {
      std::this_thread::sleep_for(Seconds(group->rank() == 0 ? 0.5 : 0));  // so rank 0 never has to wait
      group->barrier();
    }
    if (group->rank() == 1) std::this_thread::sleep_for(Seconds(1.5));  // a roll call takes 1 s
    return members.next(1)->size();
  };
  auto other = std::async(std::launch::async, size_after_regrouping);
  CHECK(size_after_regrouping() == 2);
  CHECK(other.get() == 2);
}

TEST_CASE("a run that was stopped, or whose processes have all died, can be continued") {
  const Folder folder;
  const auto store = open_store(folder.path("store"));
  {
    Membership members(store);
    REQUIRE(members.next(0) != nullptr);
    CHECK(members.end(false));
    CHECK((members.next(0) == nullptr && !members.is_complete()));
  }
  REQUIRE(Membership(store).next(5) != nullptr);
  Membership members(store);
  REQUIRE(members.next(5) != nullptr);
  CHECK(members.generation() == 4);
  CHECK((members.end() && members.is_complete()));
}

TEST_CASE("a restart does not wait for the silent host of a rank that has left") {
  const Folder folder;
  const auto store = open_store(folder.path("store"));
  std::optional<Membership> first(std::in_place, store);
  REQUIRE(first->next(0) != nullptr);
  membership::Ledger ledger(store, {}, base::Log(base::Level::error, ""));
  const std::uint16_t port = ledger.read_newest()->decision.ranks.front().control.loopback;
  first.reset();
  const net::Socket silent = net::Socket::listen({"127.0.0.1", port});
  // Silence alone would keep it waiting for ten minutes, which is longer than the test may take.
  CHECK(Membership(store, {.host_timeout = 40}).next(5) != nullptr);
}

TEST_CASE("a roll call does not wait for the silent node of a rank that has left") {
  const Folder folder;
  const std::shared_ptr<Store> store = open_store(folder.path("store"));
  const MembershipOptions options{.expected_ranks = 2, .host_timeout = 20};
  const Seconds roll_call(options.host_timeout / 2);
  Membership survivor(store, options);
  Membership preempted(store, options);
  auto has_joined = std::async(std::launch::async, [&] { return preempted.next(0) != nullptr; });
  REQUIRE((survivor.next(0) != nullptr && has_joined.get() && survivor.size() == 2));

  membership::Ledger ledger(store, {}, base::Log(base::Level::error, ""));
  const membership::Entry entry =
      ledger.read_newest()->decision.ranks.at(static_cast<std::size_t>(preempted.rank()));
  membership::Member::of(preempted).leave_for_good(membership::keys::orderly_departure);
  const net::Socket silent = net::Socket::listen({"127.0.0.1", entry.control.loopback});
  const base::SteadyClock clock;
  const Seconds begin = clock.now();
  REQUIRE(survivor.next(1) != nullptr);
  CHECK(survivor.size() == 1);
  CHECK(clock.now() - begin < roll_call);
}

TEST_CASE("a process gives up without enough others, without the store, and without progress") {
  const Folder folder;
  bool was_told = false;
  Membership alone(
      open_store(folder.path("1")),
      {.min_ranks = 2, .host_timeout = 0.02, .on_wait = [&](bool too_few) { was_told = too_few; }});
  CHECK_THROWS_WITH(alone.next(0), ContainsSubstring("fewer than 2 processes have joined within 0.3 s"));
  CHECK(was_told);

  Membership cut_off(open_store(folder.path("2")), {.host_timeout = 0.02});
  std::filesystem::remove(folder.path("2"));
  CHECK_THROWS_WITH(cut_off.next(0), ContainsSubstring("the store has been unreachable for 0.3 s"));

  Membership failing(open_store(folder.path("3")));
  int calls = 0;
  const auto fail = [&](Communicator&) -> bool { throw PeerLostError(fmt::format("call {}", ++calls)); };
  CHECK_THROWS_WITH(failing.run(0, fail),
                    ContainsSubstring("without a step after step 0; the last error was: call 3"));
}

TEST_CASE("descriptors and threads do not grow over many generations") {
  const Folder folder;
  const auto generations = amount<std::uint64_t>(20, 100);
  std::vector<std::pair<std::ptrdiff_t, std::ptrdiff_t>> counts;
  const auto process = [&] {
    Membership members(open_store(folder.path("store")), {.min_ranks = 2});
    std::uint64_t step = 0;
    members.run(step, [&](Communicator& group) {
      group.barrier();
      if (group.rank() == 0)
        counts.emplace_back(count_files("/proc/self/fd"), count_files("/proc/self/task"));
      group.barrier();
      return ++step == generations;
    });
  };
  std::array both{std::async(std::launch::async, process), std::async(std::launch::async, process)};
  for (auto& each : both) each.get();
  REQUIRE(counts.size() == generations);
  // A probe or a look at the store may be under way.
  CHECK(counts.back().first <= counts[2].first + 12);
  CHECK(counts.back().second <= counts[2].second + 2);
}

TEST_CASE("the watcher of a process that has left the run does not spin") {
  membership::ControlEndpoint endpoint("", {}, net::Credentials::create({}),
                                       base::Log(base::Level::error, "test"));
  endpoint.close();
  membership::ControlEndpoint::Seen seen;
  endpoint.await_news(seen, Seconds(0));
  const base::SteadyClock clock;
  const Seconds begin = clock.now();
  endpoint.await_news(seen, Seconds(0.02));
  CHECK(clock.now() - begin > Seconds(0.01));
}
