// The functions of tutti.h for Reducer and Synchronizer.
#include <algorithm>
#include <functional>
#include <limits>

#include "c_api/handles.hpp"
#include "tutti/advice.hpp"

namespace tutti::c_api {
namespace {

std::string name_or_index(const char* name, std::size_t index) {
  return name != nullptr ? name : std::to_string(index);
}

tutti_advice_t advice_for_c(const Advice& advice) {
  return {.rate_factor = advice.rate_factor,
          .reason = advice.reason.c_str(),
          .without_momentum = advice.without_momentum ? 1 : 0};
}

std::function<void(std::string_view)> line_callback(tutti_result_t (*callback)(void*, const char*),
                                                    void* user, const char* name) {
  if (callback == nullptr) return {};
  return [=](std::string_view line) { check_callback(callback(user, std::string(line).c_str()), name); };
}

ReducerOptions reducer_options(const tutti_reducer_config_t* config, const char* name) {
  const tutti_reducer_config_t given = read_struct(config, name);
  ReducerOptions options{
      .bucket_bytes = given.bucket_bytes,
      .op = given.sum != 0 ? Op::sum : Op::average,
      .order = order_from(given.order),
      .algorithm = or_empty(given.algorithm),
      .missing_gradients = enumerator(given.missing_gradients, MissingGradient::error, "missing_gradients"),
      .shards = given.shards,
      .uneven_inputs = given.uneven_inputs != 0,
      .stream = stream_from(given.stream, given.has_stream),
      .codec = or_empty(given.codec),
      .seed = given.seed};
  if (given.first_bucket_bytes != 0) options.first_bucket_bytes = given.first_bucket_bytes;
  return options;
}

SyncOptions sync_options(const tutti_sync_config_t* config) {
  const tutti_sync_config_t given = read_struct(config, "config");
  SyncOptions options{.steps = given.steps,
                      .reducer = reducer_options(given.reducer, "config.reducer"),
                      .uneven_data = given.even_data == 0,
                      .totals = given.totals,
                      .research = {.on_journal = line_callback(given.on_journal, given.user, "on_journal"),
                                   .replay = or_empty(given.replay),
                                   .measures_distance = given.measures_distance != 0}};
  if (given.method != nullptr) options.method = given.method;
  if (given.codec != nullptr) options.reducer.codec = given.codec;
  if (given.max_queued_bytes != 0) options.research.max_queued_bytes = given.max_queued_bytes;
  if (given.registry_identity != nullptr)
    options.research.registry_identity = {{"identity", given.registry_identity}};
  if (given.adam_beta1 != 0 || given.adam_beta2 != 0)
    options.adam_betas = {given.adam_beta1, given.adam_beta2};
  if (given.read != nullptr) {
    options.hooks.read = [given](std::size_t tensor, std::size_t offset, std::span<float> to) {
      check_callback(given.read(given.user, tensor, offset, to.data(), to.size()), "read");
    };
  }
  if (given.write != nullptr) {
    options.hooks.write = [given](std::size_t tensor, std::size_t offset, std::span<const float> from) {
      check_callback(given.write(given.user, tensor, offset, from.data(), from.size()), "write");
    };
  }
  if (given.pack_state != nullptr) {
    options.hooks.pack_state = [given](bool with_optimizer) {
      const void* state = nullptr;
      std::size_t bytes = 0;
      check_callback(given.pack_state(given.user, with_optimizer ? 1 : 0, &state, &bytes), "pack_state");
      return std::string(bytes_at(state, bytes, "state"));
    };
  }
  if (given.unpack_state != nullptr) {
    options.hooks.unpack_state = [given](std::string_view state) {
      check_callback(given.unpack_state(given.user, state.data(), state.size()), "unpack_state");
    };
  }
  return options;
}

std::vector<Synchronizer::Tensor> tensors_from(const tutti_tensor_t* tensors, std::size_t count) {
  std::vector<Synchronizer::Tensor> all;
  for (const tutti_tensor_t& given : read_structs(tensors, count, "tensors")) {
    const bool has_gradient_type = given.gradient_type != TUTTI_F32 || given.has_gradient_type != 0;
    // A program without a buffer of its own writes its gradient as fp32.
    const bool is_like_values = !has_gradient_type && given.gradient != nullptr;
    const tutti_dtype_t gradient_type = is_like_values ? given.type : given.gradient_type;
    all.push_back({.name = name_or_index(given.name, all.size()),
                   .values = {given.values, given.values != nullptr ? given.count : 0,
                              enumerator(given.type, DType::u64, "type")},
                   .gradient = {given.gradient, given.gradient != nullptr ? given.count : 0,
                                enumerator(gradient_type, DType::u64, "gradient_type")},
                   .count = given.count,
                   .rows = given.rows,
                   .role = enumerator(given.role, Synchronizer::Role::statistic, "role"),
                   .compress = given.uncompressed == 0,
                   .fragment = given.fragment});
    // The default type does not declare that callbacks keep all bits.
    if (given.values == nullptr && given.type == TUTTI_F32) all.back().values = {};
  }
  return all;
}

/// Pairs parameters with the program's tensors, as Reducer::Source or Reducer::Target.
template <class Pair, class Float>
std::vector<Pair> paired(const std::size_t* parameters, Float* const* tensors, std::size_t count,
                         const char* name) {
  check_array(parameters, count, "parameters");
  check_array(tensors, count, name);
  std::vector<Pair> pairs;
  for (std::size_t i = 0; i < count; ++i) pairs.push_back({parameters[i], tensors[i]});
  return pairs;
}

void store_span(std::span<float> span, float** values, std::size_t* count) {
  required(values, "values") = span.data();
  required(count, "count") = span.size();
}

tutti_request_t request_from(const std::optional<Synchronizer::Request>& request, const Synchronizer& sync,
                             std::int32_t kind_of_nothing = TUTTI_DONE) {
  if (!request) return {.kind = kind_of_nothing, .step = sync.step()};
  return {.kind = request->wants_gradient ? TUTTI_GRADIENT : TUTTI_UPDATE,
          .blocks = request->blocks ? 1 : 0,
          .rate_factor = request->rate_factor,
          .batch = request->batch,
          .step = request->step,
          .update = request->update,
          .replica_ranks = static_cast<std::uint64_t>(request->replica_ranks),
          .rank = request->rank,
          .ranks = request->ranks};
}

/// For tutti_sync_next() and tutti_sync_next_without_data().
tutti_request_t request_with_gradients(const std::optional<Synchronizer::Request>& request,
                                       Synchronizer& sync) {
  tutti_request_t result = request_from(request, sync);
  if (request && request->shares_gradient) result.gradients = sync.gradients().data();
  return result;
}

/// Encodes the result of `save` into `memory`, and hands that out.
template <class Save>
void save_to(std::string& memory, const void** state, std::size_t* bytes, const Save& save) {
  required(state, "state") = nullptr;
  required(bytes, "bytes") = 0;
  memory = save().encode();
  *state = memory.data();
  *bytes = memory.size();
}

/// The entry of a checkpoint's program state that holds the bytes of a C program.
constexpr const char* program_bytes_name = "bytes";

/// Returns the common entries, with the counters of this rank, which go with its optimizer.
State portable_part(const State& state) {
  const State own = state.for_rank(state.owners().front());
  State common = state.common();
  for (const char* const name : {"updates", "batch"}) common.set_integer(name, own.integer(name));
  return common;
}

State decode_argument(std::string_view bytes) {
  return State::decode(std::string(bytes), "the argument `state`");
}

/// Calls the collective restore() of a Reducer or Synchronizer. A file may be damaged on one rank only. That
/// rank takes part with an empty state, so that all refuse instead of waiting for it.
template <class Target>
void restore_together(Target& target, std::string_view bytes) {
  State state;
  try {
    state = decode_argument(bytes);
  } catch (const InvalidArgument&) {
    try {
      target.restore(State());
    } catch (const InvalidArgument&) {  // NOLINT(bugprone-empty-catch): the first message is more exact
    }
    throw;
  }
  target.restore(state);
}

}  // namespace

}  // namespace tutti::c_api

using namespace tutti;
using namespace tutti::c_api;

tutti_result_t tutti_reducer_create(tutti_comm_t comm, const tutti_parameter_t* parameters, size_t count,
                                    const tutti_reducer_config_t* config, tutti_reducer_t* reducer) {
  return guard(__func__, reducer, [&] {
    const auto group = communicator_of(comm);
    std::vector<Reducer::Parameter> all;
    for (const tutti_parameter_t& given : read_structs(parameters, count, "parameters")) {
      all.push_back({.name = name_or_index(given.name, all.size()),
                     .count = given.count,
                     .compress = given.uncompressed == 0,
                     .rows = given.rows,
                     .sparse = given.sparse != 0});
    }
    return add_handle<tutti_reducer_t>(
        ReducerObject{group, Reducer(*group, std::move(all), reducer_options(config, "config"))}, comm);
  });
}

tutti_result_t tutti_reducer_free(tutti_reducer_t* reducer) {
  return guard(__func__, [&] { free_handle<ReducerObject>(reducer); });
}

tutti_result_t tutti_reducer_gradient(tutti_reducer_t reducer, size_t parameter, float** values) {
  return guard(__func__, values,
               [&] { return find<ReducerObject>(reducer)->reducer.gradient(parameter).data(); });
}

tutti_result_t tutti_reducer_buffer(tutti_reducer_t reducer, float** values, size_t* count) {
  return guard(__func__, [&] { store_span(find<ReducerObject>(reducer)->reducer.buffer(), values, count); });
}

tutti_result_t tutti_reducer_ready(tutti_reducer_t reducer, size_t parameter) {
  return guard(__func__, [&] { find<ReducerObject>(reducer)->reducer.ready(parameter); });
}

tutti_result_t tutti_reducer_pack(tutti_reducer_t reducer, const size_t* parameters,
                                  const float* const* sources, size_t count, float scale) {
  return guard(__func__, [&] {
    find<ReducerObject>(reducer)->reducer.pack(paired<Reducer::Source>(parameters, sources, count, "sources"),
                                               scale);
  });
}

tutti_result_t tutti_reducer_unpack(tutti_reducer_t reducer, const size_t* parameters, float* const* targets,
                                    size_t count, float scale) {
  return guard(__func__, [&] {
    find<ReducerObject>(reducer)->reducer.unpack(
        paired<Reducer::Target>(parameters, targets, count, "targets"), scale);
  });
}

tutti_result_t tutti_reducer_add_rows(tutti_reducer_t reducer, size_t parameter, const uint32_t* rows,
                                      size_t row_count, const float* values, size_t value_count) {
  return guard(__func__, [&] {
    find<ReducerObject>(reducer)->reducer.add_rows(parameter, array(rows, row_count, "rows"),
                                                   array(values, value_count, "values"));
  });
}

tutti_result_t tutti_reducer_rows(tutti_reducer_t reducer, size_t parameter, const uint32_t** rows,
                                  size_t* row_count, const float** values) {
  return guard(__func__, [&] {
    const SparseRows sum = find<ReducerObject>(reducer)->reducer.rows(parameter);
    required(rows, "rows") = sum.rows.data();
    required(row_count, "row_count") = sum.rows.size();
    required(values, "values") = sum.values.data();
  });
}

tutti_result_t tutti_reducer_clear(tutti_reducer_t reducer) {
  return guard(__func__, [&] { find<ReducerObject>(reducer)->reducer.clear(); });
}

tutti_result_t tutti_reducer_start_all(tutti_reducer_t reducer) {
  return guard(__func__, [&] { find<ReducerObject>(reducer)->reducer.start_all(); });
}

tutti_result_t tutti_reducer_finish(tutti_reducer_t reducer) {
  return guard(__func__, [&] { find<ReducerObject>(reducer)->reducer.finish(); });
}

tutti_result_t tutti_reducer_finish_without_data(tutti_reducer_t reducer, int32_t* has_result) {
  return guard(__func__, has_result,
               [&] { return find<ReducerObject>(reducer)->reducer.finish_without_data(); });
}

tutti_result_t tutti_reducer_active_ranks(tutti_reducer_t reducer, int32_t* ranks) {
  return guard(__func__, ranks, [&] { return find<ReducerObject>(reducer)->reducer.active_ranks(); });
}

tutti_result_t tutti_reducer_bucket_count(tutti_reducer_t reducer, size_t* count) {
  return guard(__func__, count, [&] { return find<ReducerObject>(reducer)->reducer.bucket_count(); });
}

tutti_result_t tutti_reducer_has_gradient(tutti_reducer_t reducer, size_t parameter, int32_t* has_gradient) {
  return guard(__func__, has_gradient,
               [&] { return find<ReducerObject>(reducer)->reducer.has_gradient(parameter); });
}

tutti_result_t tutti_reducer_bucket_time(tutti_reducer_t reducer, size_t bucket, size_t* bytes,
                                         double* exposed_seconds) {
  return guard(__func__, [&] {
    const auto times = find<ReducerObject>(reducer)->reducer.bucket_times();
    base::require(bucket < times.size(), "`bucket` is {}, but the last step had {} buckets", bucket,
                  times.size());
    required(bytes, "bytes") = times[bucket].bytes;
    required(exposed_seconds, "exposed_seconds") = times[bucket].exposed_seconds;
  });
}

tutti_result_t tutti_reducer_save(tutti_reducer_t reducer, const void** state, size_t* bytes) {
  return guard(__func__, [&] {
    const auto object = find<ReducerObject>(reducer);
    save_to(object->saved, state, bytes, [&] { return object->reducer.save(); });
  });
}

tutti_result_t tutti_reducer_save_local(tutti_reducer_t reducer, const void** state, size_t* bytes) {
  return guard(__func__, [&] {
    const auto object = find<ReducerObject>(reducer);
    save_to(object->saved, state, bytes, [&] { return object->reducer.save_local(); });
  });
}

tutti_result_t tutti_reducer_restore(tutti_reducer_t reducer, const void* state, size_t bytes) {
  return guard(__func__, [&] {
    restore_together(find<ReducerObject>(reducer)->reducer, bytes_at(state, bytes, "state"));
  });
}

tutti_result_t tutti_reducer_restore_local(tutti_reducer_t reducer, const void* state, size_t bytes) {
  return guard(__func__, [&] {
    const State decoded = decode_argument(bytes_at(state, bytes, "state"));
    find<ReducerObject>(reducer)->reducer.restore_local(decoded);
  });
}

tutti_result_t tutti_shards_of_rank(size_t shards, int32_t rank, int32_t ranks, size_t* first, size_t* last) {
  return guard(__func__, [&] {
    const Shards own = shards_of_rank(shards, rank, ranks);
    required(first, "first") = own.first;
    required(last, "last") = own.last;
  });
}

tutti_result_t tutti_codec_advice(const char* codec, tutti_advice_t* advice) {
  return guard(__func__, [&] {
    write_struct(advice, "advice", [&] { return advice_for_c(codec_advice(&required(codec, "codec"))); });
  });
}

tutti_result_t tutti_method_advice(const char* method, tutti_advice_t* advice) {
  return guard(__func__, [&] {
    write_struct(advice, "advice", [&] { return advice_for_c(method_advice(&required(method, "method"))); });
  });
}

tutti_result_t tutti_sync_create(tutti_comm_t comm, const tutti_tensor_t* tensors, size_t count,
                                 const tutti_sync_config_t* config, tutti_sync_t* sync) {
  return guard(__func__, sync, [&] {
    const auto group = communicator_of(comm);
    const auto all = tensors_from(tensors, count);
    Synchronizer created(*group, all, sync_options(config));
    return add_handle<tutti_sync_t>(SyncObject{group, std::move(created)}, comm);
  });
}

tutti_result_t tutti_sync_create_elastic(tutti_membership_t membership, const tutti_tensor_t* tensors,
                                         size_t count, const tutti_sync_config_t* config,
                                         tutti_sync_t* sync) {
  return guard(__func__, sync, [&] {
    const auto members = find<MembershipObject>(membership);
    base::require(!members->has_synchronizer, "this membership has had a synchronizer; create a new one");
    const auto all = tensors_from(tensors, count);
    Synchronizer created(*members->membership, all, sync_options(config));
    members->has_synchronizer = true;
    return add_handle<tutti_sync_t>(SyncObject{members, std::move(created)}, membership);
  });
}

tutti_result_t tutti_sync_free(tutti_sync_t* sync) {
  return guard(__func__, [&] { free_handle<SyncObject>(sync); });
}

tutti_result_t tutti_sync_begin(tutti_sync_t sync, uint64_t until, tutti_request_t* request) {
  return guard(__func__, [&] {
    write_struct(request, "request", [&] {
      const auto object = find<SyncObject>(sync);
      return request_from(object->sync.begin(until), object->sync);
    });
  });
}

tutti_result_t tutti_sync_reduce(tutti_sync_t sync, tutti_request_t* request) {
  return guard(__func__, [&] {
    write_struct(request, "request", [&] {
      const auto object = find<SyncObject>(sync);
      return request_from(object->sync.reduce(), object->sync, TUTTI_SKIP);
    });
  });
}

tutti_result_t tutti_sync_checkpoint(tutti_sync_t sync, const char* directory, const void* state,
                                     size_t bytes) {
  return guard(__func__, [&] {
    State program;
    if (bytes > 0)
      program.borrow_array(program_bytes_name,
                           array(static_cast<const std::uint8_t*>(state), bytes, "state"));
    find<SyncObject>(sync)->sync.checkpoint(&required(directory, "directory"), program);
  });
}

tutti_result_t tutti_sync_resume(tutti_sync_t sync, const char* directory, void* state, size_t bytes) {
  return guard(__func__, [&] {
    check_array(state, bytes, "state");
    const std::optional<State> program =
        find<SyncObject>(sync)->sync.resume(&required(directory, "directory"));
    if (!program || state == nullptr) return;
    const auto saved = program->contains(program_bytes_name)
                           ? program->array<std::uint8_t>(program_bytes_name)
                           : std::span<const std::uint8_t>();
    base::require(
        saved.size() == bytes,
        "the checkpoint in '{}' has {} bytes of program state, but `bytes` is {}; pass the state that "
        "tutti_sync_checkpoint() was given, or null to ignore it",
        directory, saved.size(), bytes);
    std::ranges::copy(saved, static_cast<std::uint8_t*>(state));
  });
}

tutti_result_t tutti_sync_next(tutti_sync_t sync, uint64_t until, tutti_request_t* request) {
  return guard(__func__, [&] {
    write_struct(request, "request", [&] {
      const auto object = find<SyncObject>(sync);
      return request_with_gradients(object->sync.next(until), object->sync);
    });
  });
}

tutti_result_t tutti_sync_next_without_data(tutti_sync_t sync, uint64_t until, tutti_request_t* request) {
  return guard(__func__, [&] {
    write_struct(request, "request", [&] {
      const auto object = find<SyncObject>(sync);
      return request_with_gradients(object->sync.next_without_data(until), object->sync);
    });
  });
}

tutti_result_t tutti_sync_gradient(tutti_sync_t sync, size_t tensor, float** values) {
  return guard(__func__, values, [&] { return find<SyncObject>(sync)->sync.gradient(tensor).data(); });
}

tutti_result_t tutti_sync_gradients(tutti_sync_t sync, float** values, size_t* count) {
  return guard(__func__, [&] { store_span(find<SyncObject>(sync)->sync.gradients(), values, count); });
}

tutti_result_t tutti_sync_totals(tutti_sync_t sync, float** values) {
  return guard(__func__, values, [&] { return find<SyncObject>(sync)->sync.totals().data(); });
}

tutti_result_t tutti_sync_ready(tutti_sync_t sync, size_t tensor) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.ready(tensor); });
}

tutti_result_t tutti_sync_set_batch_size(tutti_sync_t sync, uint64_t own, uint64_t global) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.set_batch_size(own, global); });
}

tutti_result_t tutti_sync_set_learning_rate(tutti_sync_t sync, float rate) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.set_learning_rate(rate); });
}

tutti_result_t tutti_sync_is_late(tutti_sync_t sync, double wait_seconds, int32_t* is_late) {
  return guard(__func__, is_late, [&] { return find<SyncObject>(sync)->sync.is_late(wait_seconds); });
}

tutti_result_t tutti_sync_is_stopped(tutti_sync_t sync, int32_t* is_stopped) {
  return guard(__func__, is_stopped, [&] { return find<SyncObject>(sync)->sync.is_stopped(); });
}

tutti_result_t tutti_sync_step(tutti_sync_t sync, uint64_t* completed_steps) {
  return guard(__func__, completed_steps, [&] { return find<SyncObject>(sync)->sync.step(); });
}

tutti_result_t tutti_sync_depends_on_time(tutti_sync_t sync, int32_t* depends) {
  return guard(__func__, depends, [&] { return find<SyncObject>(sync)->sync.depends_on_time(); });
}

tutti_result_t tutti_sync_replicas(tutti_sync_t sync, int32_t* replicas) {
  return guard(__func__, replicas,
               [&] { return static_cast<std::int32_t>(find<SyncObject>(sync)->sync.replicas()); });
}

tutti_result_t tutti_sync_statistics(tutti_sync_t sync, tutti_sync_statistics_t* statistics) {
  return guard(__func__, [&] {
    write_struct(statistics, "statistics", [&] {
      constexpr double unknown = std::numeric_limits<double>::quiet_NaN();
      const auto object = find<SyncObject>(sync);
      const SyncStatistics now = object->sync.statistics();
      object->plan = now.plan;
      return tutti_sync_statistics_t{.exchanges = now.exchanges,
                                     .sent_bytes = now.sent_bytes,
                                     .staleness = now.staleness.value_or(unknown),
                                     .distance = now.distance.value_or(unknown),
                                     .pace = now.pace,
                                     .drops = now.drops,
                                     .plan = object->plan.c_str(),
                                     .exchanges_due = now.exchanges_due,
                                     .exchanges_dropped = now.exchanges_dropped,
                                     .shortfall = now.shortfall};
    });
  });
}

tutti_result_t tutti_sync_request_stop(tutti_sync_t sync) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.request_stop(); });
}

tutti_result_t tutti_sync_use_averaged_model(tutti_sync_t sync) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.use_averaged_model(); });
}

tutti_result_t tutti_sync_use_own_model(tutti_sync_t sync) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.use_own_model(); });
}

tutti_result_t tutti_sync_finish(tutti_sync_t sync) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.finish(); });
}

tutti_result_t tutti_sync_leave(tutti_sync_t sync) {
  return guard(__func__, [&] { find<SyncObject>(sync)->sync.leave(); });
}

tutti_result_t tutti_sync_save(tutti_sync_t sync, int32_t portable, const void** state, size_t* bytes) {
  return guard(__func__, [&] {
    const auto object = find<SyncObject>(sync);
    save_to(object->saved, state, bytes,
            [&] { return portable != 0 ? portable_part(object->sync.save(true)) : object->sync.save(); });
  });
}

tutti_result_t tutti_sync_restore(tutti_sync_t sync, const void* state, size_t bytes) {
  return guard(__func__, [&] {
    const auto object = find<SyncObject>(sync);
    restore_together(object->sync, bytes_at(state, bytes, "state"));
  });
}
