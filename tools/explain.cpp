#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <fstream>
#include <memory>
#include <optional>
#include <sstream>
#include <vector>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/options.hpp"
#include "bench/measure.hpp"
#include "bench/prediction/table.hpp"
#include "bench/tune.hpp"
#include "collectives/communicator/state.hpp"
#include "schedule/explain.hpp"
#include "tools/command_line.hpp"
#include "transport/tcp/tcp_transport.hpp"
#include "tutti/reducer.hpp"
#include "tutti/session.hpp"

namespace tutti::tools {
namespace {

struct ExplainArguments {
  std::string bytes;
  std::string type = "f32";
  std::string op = "sum";
  std::string order;
  std::string link_rate;
  Rank ranks = 4;
  std::string collective = "allreduce";
  std::string algorithm;
  Rank root = 0;
  std::uint32_t radix = 0;
  Rank rank = -1;
  std::string svg;
  std::string predict;
  Rank ranks_per_node = 0;
  Rank sites = 0;
  std::string site_link;
  std::string latency;
  std::string add_rate;
  bool compare = false;
  std::string format = "text";
  std::string compute;
  std::string device = "cpu";
  std::string codec;
  std::uint64_t bucket_size = 0;
  std::uint64_t first_bucket_size = ReducerOptions().first_bucket_bytes;
  std::uint32_t local_steps = 0;
  std::string sync;
};

/// The heading in --help of the options that require --bytes.
constexpr const char* call_group = "Measure one call on the ranks that mpirun starts";
/// The heading in --help of the options that cannot be combined with --bytes.
constexpr const char* schedule_group = "Print the steps of an algorithm";
/// The heading in --help of the options that require --predict.
constexpr const char* prediction_group = "Predict the time of an allreduce on other numbers of ranks";
/// The heading in --help of the options that require --compute.
constexpr const char* step_group = "Predict the time of a training step (with --predict)";

constexpr Rank max_predicted_ranks = 1 << 17;

/// Throws InvalidArgument if an option that the user has given has no effect on a prediction.
void refuse_unused_by_prediction(const Option& option, const ExplainArguments& options) {
  const bool is_of_other_calls = option.names == "--collective" || option.names == "--root" ||
                                 option.names == "--type" || option.names == "--op";
  base::require(option.group != schedule_group && !is_of_other_calls,
                "{} has no effect with --predict, which predicts an allreduce of f32 sums; omit one of them",
                option.names);
  if (!options.sync.empty() && !options.sync.starts_with("auto")) {
    base::require(
        option.names == "--sync" || (option.group != step_group && option.names != "--compare"),
        "{} has no effect with --sync {}, which shows only memory and transfers; omit one of them. A "
        "codec follows the method, as in --sync local+int4",
        option.names, options.sync);
    return;
  }
  base::require(option.group != step_group || !options.compute.empty(),
                "{} has no effect without --compute; add that option, such as --compute 50ms", option.names);
  base::require(option.group != step_group || options.sync.empty() || option.names == "--sync" ||
                    option.names == "--compute" || option.names == "--device",
                "{} has no effect with --sync, which chooses it; omit one of them", option.names);
  base::require(option.names != "--compare" || (options.compute.empty() && options.algorithm.empty()),
                "--compare compares the selected algorithm of an allreduce; omit --compute and --algorithm");
}

/// Throws InvalidArgument if the user has given an option that would have no effect.
void refuse_unused(const Subcommand& explain, const ExplainArguments& options) {
  const bool has_bytes = !options.bytes.empty();
  for (const Option& option : explain.options) {
    if (std::ranges::find(*explain.given, option.names) == explain.given->end()) continue;
    if (!options.predict.empty()) {
      refuse_unused_by_prediction(option, options);
      continue;
    }
    base::require(option.group != prediction_group && option.group != step_group,
                  "{} has no effect without --predict; add that option, such as --predict 64,1000",
                  option.names);
    if (!has_bytes && option.group == call_group)
      base::fail<InvalidArgument>("{} has no effect without --bytes; add that option, such as --bytes 1M",
                                  option.names);
    if (has_bytes && option.group == schedule_group)
      base::fail<InvalidArgument>(
          "{} has no effect with --bytes, which runs a call on the ranks that mpirun starts; omit one of "
          "them",
          option.names);
  }
}

/// Explains a call on the ranks that mpirun has started.
int run_call(const ExplainArguments& options) {
  const std::uint64_t bytes = base::parse_bytes(options.bytes, "--bytes");
  bench::Options call{.operation = {schedule::parse_collective(options.collective)},
                      .begin = bytes,
                      .type = dtype_from(options.type),
                      .op = op_from(options.op),
                      .root = options.root,
                      .algorithm = options.algorithm,
                      .order = options.order};
  if (!options.link_rate.empty())
    call.wire_bytes_per_second = base::parse_rate(options.link_rate, "--link-rate");
  Session session;
  const base::SteadyClock clock;
  const std::string text = bench::explain_call(session.world(), clock, call);
  if (session.world().rank() == 0) fmt::print("{}", text);
  return 0;
}

std::vector<std::string> items_of(const std::string& list) {
  std::vector<std::string> items;
  std::istringstream stream(list);
  for (std::string item; std::getline(stream, item, ',');) items.push_back(item);
  return items;
}

/// Parses the number of an option whose value is a list.
Rank parse_count(const std::string& text, Rank max, std::string_view option) {
  Rank count = 0;
  try {
    base::set_option(&count, fmt::format("1..{}", max), {&text, 1});
  } catch (const InvalidArgument& error) {
    base::fail<InvalidArgument>("{}: {}", option, error.what());
  }
  return count;
}

/// Parses a list such as "1M,4Mx3", where x3 repeats a size.
std::vector<std::uint64_t> parse_sizes(const std::string& list) {
  constexpr Rank max_repeats = 10'000;
  constexpr std::uint64_t max_bytes = std::uint64_t{1} << 40U;
  base::require(!list.empty(), "--predict needs sizes; add them, such as --bytes 4K,1M");
  std::vector<std::uint64_t> sizes;
  for (const std::string& item : items_of(list)) {
    const std::size_t times = item.find('x');
    const std::uint64_t bytes = base::parse_bytes(item.substr(0, times), "--bytes");
    base::require(bytes > 0 && bytes <= max_bytes && bytes % sizeof(float) == 0,
                  "--bytes {}: expected a multiple of 4, the size of an f32, up to 1024G", item);
    const Rank count = times == item.npos ? 1 : parse_count(item.substr(times + 1), max_repeats, "--bytes");
    sizes.insert(sizes.end(), static_cast<std::size_t>(count), bytes);
  }
  return sizes;
}

/// The costs of the tuning profile. If it lacks those of these ranks, they are measured as `tutti tune` does,
/// since the measurement at the start of a session is too short for a prediction. Collective.
collectives::TuningProfile costs_of(Communicator& world) {
  const collectives::CommunicatorState& state = collectives::state_of(world);
  const auto& tuned = state.runtime().profile;
  if (tuned && (tuned->remote || state.topology().nodes() == 1)) return *tuned;
  collectives::TuningProfile measured;
  if (world.size() > 1) bench::measure_links(world, base::SteadyClock(), measured);
  return measured;
}

void set_sites(prediction::Cluster& cluster, const collectives::CommunicatorState& world,
               const ExplainArguments& options) {
  cluster.sites = options.sites > 0 ? options.sites : world.topology().sites;
  base::require(cluster.sites > 1 || options.site_link.empty(),
                "--site-link has no effect with one site; add --sites, such as --sites 2");
  if (cluster.sites == 1) return;
  base::require(
      world.runtime().site_link || !options.site_link.empty(),
      "the link between the sites is unknown, since the started ranks have only one; add --site-link, "
      "such as --site-link 100mbit,20ms");
  cluster.site_link = world.runtime().site_link.value_or(cluster.link);
  cluster.site_link.reduce_seconds_per_byte = cluster.link.reduce_seconds_per_byte;
  if (options.site_link.empty()) return;
  const base::EmulatedLink given = base::parse_link(options.site_link, "--site-link");
  cluster.site_link.latency_s = cluster.link.latency_s + given.delay.count();
  cluster.site_link.seconds_per_byte = 1 / given.bytes_per_second;
  // A further message costs processor time, which does not grow with the distance.
  cluster.site_link.further_message =
      cluster.link.further_message * cluster.link.latency_s / cluster.site_link.latency_s;
}

/// The cluster whose nodes and links are like those of this session, unless the options say otherwise.
/// Collective.
prediction::Cluster cluster_like(Communicator& communicator, const ExplainArguments& options) {
  const collectives::CommunicatorState& world = collectives::state_of(communicator);
  prediction::Cluster cluster{
      .options = world.runtime().options,
      .profile = costs_of(communicator),
      .ranks_per_node = options.ranks_per_node > 0 ? options.ranks_per_node : world.topology().largest()};
  if (const auto& local = cluster.profile.local)
    cluster.link.reduce_seconds_per_byte = local->reduce_seconds_per_byte;
  cluster.link = cluster.profile.remote.value_or(cluster.link);
  // A session on one node has not seen the transport between nodes.
  if (world.topology().nodes() == 1 && base::CoreOptions::from_environment().message_bytes == 0)
    cluster.options.message_bytes = transport::tcp_message_bytes;
  if (!options.order.empty()) cluster.options.order = order_from(options.order);
  if (!options.algorithm.empty()) cluster.options.algorithm = options.algorithm;
  if (!options.latency.empty()) {
    // A message costs at most this much processor time; the rest of a long latency is distance.
    constexpr double max_message_seconds = 30e-6;
    cluster.link.latency_s = base::parse_time(options.latency, "--latency").count();
    if (cluster.link.further_message * cluster.link.latency_s > max_message_seconds)
      cluster.link.further_message = max_message_seconds / cluster.link.latency_s;
  }
  if (!options.link_rate.empty())
    cluster.link.seconds_per_byte = 1 / base::parse_rate(options.link_rate, "--link-rate");
  if (!options.add_rate.empty()) {
    const std::uint64_t rate = base::parse_bytes(options.add_rate, "--add-rate");
    base::require(rate > 0, "--add-rate {}: expected bytes per second, such as 20G", options.add_rate);
    cluster.link.reduce_seconds_per_byte = 1 / static_cast<double>(rate);
  }
  set_sites(cluster, world, options);
  return cluster;
}

/// The constants of a prediction, and where they are from.
base::Json describe_cluster(const prediction::Cluster& cluster, const ExplainArguments& options) {
  const collectives::TuningProfile& costs = cluster.profile;
  const auto source = [&](const std::string& option, bool is_known) {
    if (!option.empty()) return "given";
    if (!is_known) return "assumed";
    return costs.path.empty() ? "measured" : "tuning profile";
  };
  base::Json constants{
      {"ranks_per_node", cluster.ranks_per_node},
      {"order", name_of(cluster.options.algorithm.empty() ? cluster.options.order.value_or(Order::levels)
                                                          : Order::any)},
      {"latency_us", cluster.link.latency_s * 1e6},
      {"latency_source", source(options.latency, costs.remote.has_value())},
      {"link_Gbps", 8e-9 / cluster.link.seconds_per_byte},
      {"link_source", source(options.link_rate, costs.remote.has_value())},
      {"add_GBps", 1e-9 / cluster.link.reduce_seconds_per_byte},
      {"add_source", source(options.add_rate, costs.remote || costs.local)}};
  if (cluster.sites == 1) return constants;
  constants["sites"] = cluster.sites;
  constants["site_latency_us"] = cluster.site_link.latency_s * 1e6;
  constants["site_link_Gbps"] = 8e-9 / cluster.site_link.seconds_per_byte;
  constants["site_source"] = options.site_link.empty() ? "measured" : "given";
  return constants;
}

prediction::Training training_of(const ExplainArguments& options) {
  prediction::Training training{.tensors = parse_sizes(options.bytes),
                                .compute = train::StragglerModel::parse(options.compute, "--compute"),
                                .bucket_bytes = options.bucket_size,
                                .first_bucket_bytes = options.first_bucket_size,
                                .local_steps = options.local_steps,
                                .on_gpu = options.device == "cuda"};
  if (options.codec.empty()) return training;
  training.codec = {.spec = options.codec, .codec = codecs::make_codec(options.codec)};
  reducer::measure_codec(training.codec, training.on_gpu);
  return training;
}

/// What a prediction is of, for its heading.
const char* subject_of(const ExplainArguments& options) {
  if (!options.sync.empty()) return "a job";
  return options.compute.empty() ? "an allreduce" : "a training step";
}

/// Predicts calls or training steps. The ranks that were started only serve to measure the network.
int run_prediction(const ExplainArguments& options) {
  std::vector<Rank> ranks;
  for (const std::string& item : items_of(options.predict))
    ranks.push_back(parse_count(item, max_predicted_ranks, "--predict"));
  const prediction::Training training = training_of(options);
  prediction::Cluster cluster;
  {
    Session session;
    cluster = cluster_like(session.world(), options);
    if (session.world().rank() != 0) return 0;
  }
  base::Json result = describe_cluster(cluster, options);
  if (!options.sync.empty())
    result["rows"] = prediction::plan_table(cluster, ranks, training, options.sync);
  else if (options.compute.empty())
    result["rows"] = prediction::allreduce_table(cluster, ranks, training.tensors, options.compare);
  else
    result["rows"] = prediction::step_table(cluster, ranks, training);
  if (options.format == "json") {
    fmt::print("{}\n", result.dump(2));
    return 0;
  }
  const auto text = [&](const char* key) { return result.at(key).get<std::string>(); };
  const auto number = [&](const char* key) { return result.at(key).get<double>(); };
  fmt::print("prediction of {} in {}, with {} rank{} in each node\n", subject_of(options),
             bench::describe_order(order_from(text("order")), false), cluster.ranks_per_node,
             cluster.ranks_per_node == 1 ? "" : "s");
  fmt::print("latency {:.4g} us ({}), link {:.4g} Gbit/s ({}), adding {:.4g} GB/s ({})\n",
             number("latency_us"), text("latency_source"), number("link_Gbps"), text("link_source"),
             number("add_GBps"), text("add_source"));
  if (cluster.sites > 1)
    fmt::print("{} sites, with a latency of {:.4g} ms and a link of {:.4g} Gbit/s between them ({})\n",
               cluster.sites, number("site_latency_us") / 1e3, number("site_link_Gbps"), text("site_source"));
  fmt::print("\n{}", prediction::text_of(result.at("rows")));
  return 0;
}

int run_explain(const ExplainArguments& options) {
  if (!options.predict.empty()) return run_prediction(options);
  if (!options.bytes.empty()) return run_call(options);
  base::require(
      !options.algorithm.empty(),
      "choose what to explain: --algorithm NAME shows a schedule, --bytes SIZE a call on these ranks");
  const auto& algorithm =
      schedule::require_algorithm(schedule::parse_collective(options.collective), options.algorithm);
  const std::uint32_t radix = options.radix == 0 ? algorithm.radices.front() : options.radix;
  const schedule::GeneratedSchedule schedule(algorithm, options.ranks, options.root, radix);
  base::require(options.rank < options.ranks, "--rank {}: there are {} ranks", options.rank, options.ranks);
  const std::string title =
      fmt::format("{} {}, {} ranks", schedule::name_of(algorithm.collective), algorithm.name, options.ranks);
  fmt::print("{}, {} blocks\nsource: {}\n\n", title, schedule.blocks(), algorithm.source);
  fmt::print("{}\n", explain(schedule, options.rank < 0 ? std::nullopt : std::optional(options.rank)));
  fmt::print(
      ">1[0] sends block 0 to rank 1; <1[0] receives it; +1[0] adds it; ~1[0] keeps it apart; =[0] adds all "
      "that were kept apart\n");
  fmt::print("{}", summary_of(schedule));
  if (options.svg.empty()) return 0;
  std::ofstream file(options.svg);
  file << draw_svg(schedule, title);
  file.close();
  if (!file) base::fail<SystemError>("--svg: cannot write '{}': {}", options.svg, base::errno_text(errno));
  fmt::print("drawing: {}\n", options.svg);
  return 0;
}

}  // namespace

Subcommand describe_explain() {
  const auto o = std::make_shared<ExplainArguments>();
  Subcommand explain{
      .options =
          {{"--collective", &o->collective, "NAME",
            "Explain this collective: " + schedule::collective_names()},
           {"--algorithm", &o->algorithm, "NAME",
            "Explain this algorithm, for example ring. tutti verify lists the algorithms"},
           {"--root", &o->root, "RANK", "Set the root rank of broadcast and reduce"},
           {"--bytes", &o->bytes, "BYTES",
            "Run a call with this message size, and show the selected algorithm with its predicted and "
            "measured time",
            call_group},
           {"--type", &o->type, "TYPE", "Set the element type, such as f32 or bf16", call_group},
           {"--op", &o->op, "OP",
            "Set the reduction operator: sum, average, min, max, product, bit_and, bit_or or bit_xor",
            call_group},
           {"--order", &o->order, "levels|canonical|any", "Set the reduction order, as in tutti bench",
            call_group},
           {"--link-rate", &o->link_rate, "RATE",
            "Compute the lower bound on the time from this bandwidth of a node's link, such as 1gbit, "
            "instead of the measured bandwidth",
            call_group},
           {"--ranks", &o->ranks, "1..4096", "Print the steps for this many ranks", schedule_group},
           {"--radix", &o->radix, "N",
            "Set the radix (branching factor) of an algorithm that has one; 0 selects its default",
            schedule_group},
           {"--rank", &o->rank, "RANK", "Print only the steps of this rank", schedule_group},
           {"--svg", &o->svg, "FILE", "Also draw the steps in this SVG file", schedule_group},
           {"--predict", &o->predict, "RANKS,...",
            "Predict for these numbers of ranks. --bytes then takes a list of sizes, such as 4K,1M, and "
            "--algorithm, --order and --link-rate also apply. Under mpirun, the prediction uses measurements "
            "of the real network",
            prediction_group},
           {"--ranks-per-node", &o->ranks_per_node, "0..1024",
            "Assume this many ranks per node; 0 takes the number from the running job", prediction_group},
           {"--sites", &o->sites, "0..1024",
            "Assume this many sites (groups of nodes behind a shared uplink); 0 takes the number from the "
            "running job",
            prediction_group},
           {"--site-link", &o->site_link, "RATE[,DELAY]",
            "Assume this bandwidth and latency between the sites, such as 100mbit,20ms", prediction_group},
           {"--latency", &o->latency, "TIME", "Assume this latency between the nodes, such as 25us",
            prediction_group},
           {"--add-rate", &o->add_rate, "BYTES",
            "Assume that a rank sums this many bytes per second, such as 20G", prediction_group},
           {"--compare", &o->compare, "",
            "Compare the selected algorithm with the fastest one that the reduction order permits, the "
            "fastest one in any order, and a lower bound",
            prediction_group},
           {"--format", &o->format, "text|json", "Choose the output format of the prediction",
            prediction_group},
           {"--compute", &o->compute, "TIME",
            "Assume that the forward and backward pass take this long, such as 50ms. Stragglers are written "
            "as for tutti train --stragglers, such as 50ms:exp=2ms. --bytes then lists the tensor sizes of "
            "the model; 128K,4Mx24 means one of 128K and 24 of 4M",
            step_group},
           {"--device", &o->device, "cpu|cuda",
            "Assume that compression runs on this device. With cuda, codecs that have GPU kernels are "
            "assumed to take no time, or with --sync auto, as long as on an H100",
            step_group},
           {"--codec", &o->codec, "CODEC",
            "Assume that this codec compresses the gradients. Its speed is measured on this node",
            step_group},
           {"--bucket-size", &o->bucket_size, "BYTES",
            "Set the size of the gradient buckets; 0 selects 4M, or more with a codec on many nodes",
            step_group},
           {"--first-bucket-size", &o->first_bucket_size, "BYTES",
            "Set the size of the first gradient bucket of each step", step_group},
           {"--local-steps", &o->local_steps, "0..1000",
            "Assume local SGD that averages the models after this many steps; 0 averages the gradients in "
            "every step",
            step_group},
           {"--sync", &o->sync, "METHOD[+CODEC]",
            "Instead of a step time, show the memory use and the transfer times of this synchronization "
            "method. With auto, which needs --compute, show the method and the codec that tutti would choose",
            step_group}},
      .notes =
          "Examples:\n"
          "  tutti explain --algorithm ring --ranks 5\n"
          "  mpirun -n 4 tutti explain --bytes 1M\n"
          "  tutti explain --predict 64,1000 --ranks-per-node 8 --bytes 4K,16M"};
  explain.run = [o, explain] {
    refuse_unused(explain, *o);
    return run_explain(*o);
  };
  return explain;
}

}  // namespace tutti::tools
