#include "synchronizer/stepper.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <mutex>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/state.hpp"
#include "tutti/catalog.hpp"

namespace tutti::synchronizer {
namespace {

constexpr const char* automatic_velocity_name = "automatic velocity of the center";

SyncOptions with_codec_of_method(SyncOptions options) {
  if (options.reducer.codec.empty())
    std::tie(options.method, options.reducer.codec) = split_setting(options.method);
  return options;
}

}  // namespace

Run::Run(Communicator& communicator, std::span<const Synchronizer::Tensor> tensors, const SyncOptions& given,
         bool elastic)
    : world(communicator),
      gpu(gpu_of_program(communicator, tensors, given)),
      options(with_codec_of_method(given)),
      parameters(tensors, {Tensors::Role::parameter}, options, world, gpu.get()),
      buffers(tensors, {Tensors::Role::buffer, Tensors::Role::statistic}, options, world, gpu.get()),
      copied_buffers(tensors, {Tensors::Role::buffer}, options, world, gpu.get()),
      averaged_buffers(tensors, {Tensors::Role::statistic}, options, world, gpu.get()),
      optimizer(tensors, {Tensors::Role::momentum, Tensors::Role::second_moment}, options, world, gpu.get()),
      second_moments(tensors, {Tensors::Role::second_moment}, options, world, gpu.get()),
      is_elastic(elastic),
      clock(collectives::state_of(communicator).runtime().progress->scheduler()),
      trace(collectives::state_of(communicator).trace()),
      last_sum(gpu ? *gpu : workspace::host()),
      codec(options.reducer.codec),
      has_codec_state(!codec.empty()),
      global_samples(static_cast<std::uint64_t>(communicator.size())),
      attendance(elastic ? static_cast<std::size_t>(communicator.size()) : 0) {}

void Run::journal(std::string_view line) const {
  if (world.rank() == 0 && options.on_journal) options.on_journal(line);
}

void Run::check(const std::function<void()>& body) const {
  if (is_elastic && world.size() > 1) return body();
  collectives::agreed(world, body);
}

void Run::add_up(std::span<float> values, std::string_view name, Op op) const {
  world.allreduce(values, op, sum_of(name, workspace()));
  await_gpu_collectives(world, workspace());
  // On a slow link, the last bytes stay in the socket for seconds. If this member exited meanwhile, the
  // others would lose the whole sum.
  if (is_elastic && values.size_bytes() >= collectives::large_call_bytes) world.barrier();
}

std::string_view Run::algorithm() const {
  const std::string_view name = options.reducer.algorithm;
  return gpu && !options.reducer.stream && (name == "nccl" || name == "host") ? std::string_view() : name;
}

CallOptions Run::sum_of(std::string_view name, const Workspace& where, bool is_delayed) const {
  CallOptions call{.name = name, .order = options.reducer.order, .stream = where.stream()};
  // For GPU buffers, the algorithm name selects NCCL or point-to-point messages ("mpi").
  if (call.stream) call.algorithm = is_delayed && algorithm().empty() ? "mpi" : algorithm();
  return call;
}

void Run::wait_for(std::vector<Work>& works, const Workspace& where) const {
  for (Work& work : works) work.wait();
  works.clear();
  await_gpu_collectives(world, where);
}

float Run::batch_fraction() const {
  if (options.reducer.op == Op::average) return 1.0F / static_cast<float>(world.size());
  return static_cast<float>(static_cast<double>(own_samples) / static_cast<double>(global_samples));
}

float Run::relative_batch() const {
  return static_cast<float>(static_cast<double>(own_samples) * world.size() /
                            static_cast<double>(global_samples));
}

bool Run::has_weighted_steps() const {
  const auto is_like_first = [this](const Attendance& each) {
    return each.samples == attendance.front().samples;
  };
  return options.reducer.op == Op::sum && std::ranges::all_of(attendance, is_like_first);
}

void Run::count_exchange(std::optional<double> staleness, std::optional<double> distance,
                         std::optional<ExchangeStart> delayed) {
  ++exchanges.made;
  exchanges.due = std::max(exchanges.due, exchanges.made);  // methods that do not wait have no schedule
  if (trace != nullptr)
    trace->add(
        {base::TraceCategory::exchange, "exchange", delayed ? delayed->time : call_began, clock.now(),
         fmt::format(R"("step":{},"method":{},"due":{},"made":{},"dropped":{})", step,
                     base::json_string(options.method), exchanges.due, exchanges.made, exchanges.dropped())});
  version = std::max(version + 1, delayed ? delayed->step : step);
  statistics.staleness = staleness;
  statistics.distance = distance;
}

std::optional<double> Run::distance_to(std::span<const float> reference, std::size_t first) const {
  if (!options.measures_distance) return {};
  Array<float> scratch(workspace());
  const double norm = workspace().norm(reference);
  return norm > 0 ? distance(parameters, first, reference, scratch) / norm : 0;
}

void Payload::seal(Control control) const {
  if (!run_.options.reducer.stream) std::ranges::copy(control.values(), values_.last(Control::size).begin());
  if (run_.options.reducer.op != Op::average) return;
  const std::size_t shards = run_.options.reducer.shards;
  const auto divisor = shards > 0 ? static_cast<float>(shards) : static_cast<float>(run_.world.size());
  run_.workspace().scale(values_.subspan(run_.parameters.size()), divisor);
}

Control Payload::control() const {
  Control control;
  std::ranges::copy(values_.last(Control::size), control.values().begin());
  return control;
}

void Payload::clear() const {
  run_.workspace().zero(values_);
}

void Payload::scale_for_own_step() const {
  if (run_.options.reducer.op != Op::sum) return;
  const float batch = run_.has_weighted_steps() || run_.own_samples == 0 ? 1 : run_.relative_batch();
  run_.workspace().scale(gradients(), static_cast<float>(run_.world.size()) / batch);
}

void Payload::scale_for_fraction(float fraction) const {
  if (fraction > 0) run_.workspace().divide(gradients(), static_cast<double>(fraction));
}

std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator) {
  std::vector<Reducer::Parameter> parameters;
  for (const Tensors::Entry& entry : run.parameters.entries())
    parameters.push_back({.name = entry.tensor.name,
                          .count = entry.tensor.count,
                          .compress = entry.tensor.compress,
                          .rows = entry.tensor.rows});
  // The last parameter is reduced first, which suits values that are known before backward.
  parameters.push_back({.name = "(totals)", .count = run.options.totals + Control::size, .compress = false});
  ReducerOptions options = run.options.reducer;
  options.codec = run.codec;
  options.algorithm = run.algorithm();
  return std::make_unique<Reducer>(communicator, std::move(parameters), options);
}

void make_replicas_equal(const Run& run, bool has_data) {
  const Rank source = collectives::lowest_rank_with(run.world, has_data) % run.world.size();
  broadcast(run.world, run.parameters, differing_ranges(run.world, run.parameters), "model of a phase",
            source);
}

void erase_codecs(State& state) {
  state.erase(codec_prefix);
  state.erase(fmt::format("{}{}", method_prefix, method_codecs_prefix));
}

void save_arrays(State& state, std::span<const methods::StateArray> arrays, Workspace& where) {
  for (const methods::StateArray& array : arrays) state.set_array(array.name, where.download(array.values));
}

void load_arrays(const Run& run, const State& state, std::span<const methods::StateArray> arrays) {
  if (arrays.empty()) return;
  run.check([&] {
    for (const methods::StateArray& array : arrays) {
      if (state.contains(array.name)) load_array(state, array.name, array.values);
    }
  });
}

void save_absences(State& method, std::span<const base::Range> absences, std::uint64_t after_step) {
  std::vector<std::uint64_t> bounds;
  for (const base::Range& absence : absences) {
    if (absence.last > after_step) bounds.insert(bounds.end(), {absence.first, absence.last});
  }
  if (!bounds.empty()) method.set_array(absences_name, std::move(bounds));
}

std::vector<base::Range> absences_in(const State& method) {
  std::vector<base::Range> absences;
  if (!method.contains(absences_name)) return absences;
  const std::span<const std::uint64_t> bounds = method.array<std::uint64_t>(absences_name);
  for (std::size_t i = 0; i + 1 < bounds.size(); i += 2) absences.push_back({bounds[i], bounds[i + 1]});
  return absences;
}

void save_global_model(State& state, methods::GlobalModel& global_model) {
  save_arrays(state, global_model.state(), global_model.workspace());
  if (const std::span<const bfloat16> velocity = global_model.automatic_velocity(); !velocity.empty())
    state.set_array(automatic_velocity_name, global_model.workspace().download(velocity));
}

void load_global_model(const State& state, methods::GlobalModel& global_model) {
  for (const methods::StateArray& array : global_model.state()) {
    if (state.contains(array.name)) load_array(state, array.name, array.values, global_model.workspace());
  }
  if (global_model.is_automatic() && state.contains(automatic_velocity_name))
    load_array(state, automatic_velocity_name, global_model.automatic_velocity(), global_model.workspace());
}

State global_model_in(const State& method) {
  State found;
  for (const auto& [name, value] : method.entries()) {
    if (name.ends_with(methods::global_model_name)) found.set(name, value);
  }
  return found;
}

std::size_t max_queued_rounds(const Run& run) {
  constexpr std::size_t fewest = 4;
  constexpr std::size_t most = 32;
  constexpr std::size_t small_queue_bytes = 32 << 20;  // not worth reading the files that describe memory
  const std::size_t result_bytes = Payload::size_for(run) * sizeof(float);
  std::size_t bytes = run.options.max_queued_bytes.value_or(small_queue_bytes);
  if (!run.options.max_queued_bytes && most * result_bytes > bytes) {
    const std::vector<Rank>& nodes = collectives::state_of(run.world).topology().node_of;
    const auto neighbors = std::ranges::count(nodes, nodes[static_cast<std::size_t>(run.world.rank())]);
    bytes = base::find_memory().available / 4 / static_cast<std::size_t>(neighbors);
  }
  return std::clamp(bytes / result_bytes, fewest, most);
}

void scale_momentum(const Run& run, float factor) {
  for (const Tensors::Entry& entry : run.optimizer.entries()) {
    // Steps are divided by a second moment, so they would become far too large if it shrank.
    if (entry.tensor.role != Tensors::Role::momentum) continue;
    Workspace& home = *entry.home;
    const auto scale = [&](std::size_t, std::span<float> values) {
      factor == 0 ? home.zero(values) : home.scale(values, factor);
    };
    run.optimizer.update(entry.range(), scale, home);
  }
}

void throw_divergence(const Run& run) {
  const bool is_own = !is_finite(run.parameters);
  const bool is_known = collectives::on_any_rank(run.world, is_own);
  collectives::agree_on_error(run.world, std::string(is_own || !is_known ? divergence : ""));
  throw Error(std::string(divergence));  // not reached, since at least one rank has passed a message
}

}  // namespace tutti::synchronizer
