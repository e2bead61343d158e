// The Python module tutti_torch.engine.
#include <pybind11/chrono.h>
#include <pybind11/functional.h>
#include <pybind11/stl.h>
#include <sys/prctl.h>
#include <torch/csrc/utils/pybind.h>
#include <unistd.h>

#include <csignal>
#include <fstream>
#include <string_view>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <type_traits>
#include <variant>

#include "gradient_counter.hpp"
#include "interrupts.hpp"
#include "job.hpp"
#include "small_tensors.hpp"
#include "store.hpp"
#include "synchronizer.hpp"
#include "tutti/advice.hpp"
#include "tutti/catalog.hpp"
#include "tutti/launcher.hpp"

namespace {

using tutti::Synchronizer;
using tutti::pytorch::Backend;
using tutti::pytorch::ElasticRun;
using tutti::pytorch::ModelSynchronizer;
using Unlocked = pybind11::call_guard<pybind11::gil_scoped_release>;

c10::intrusive_ptr<Backend> create(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                                   std::chrono::milliseconds timeout, const std::string& common_host,
                                   const std::string& name, const std::string& group_name, bool spans_world,
                                   bool waits_for_reconfigure, bool is_elastic) {
  return c10::make_intrusive<Backend>(Backend::Place{.store = store,
                                                     .rank = rank,
                                                     .size = size,
                                                     .timeout = timeout,
                                                     .common_host = common_host,
                                                     .identity = {name, group_name, spans_world, is_elastic},
                                                     .waits_for_reconfigure = waits_for_reconfigure});
}

/// Returns a hash of a tensor's bytes, which may differ between builds.
std::size_t hash_of(const at::Tensor& values) {
  TORCH_CHECK_VALUE(values.is_cpu() && values.is_contiguous(), "expected a contiguous tensor on the CPU");
  return std::hash<std::string_view>()({static_cast<const char*>(values.const_data_ptr()), values.nbytes()});
}

/// `ranks` is a Backend, a ModelSynchronizer or an ElasticRun.
template <class Ranks>
c10::intrusive_ptr<ModelSynchronizer> create_synchronizer(
    Ranks ranks, const std::vector<ModelSynchronizer::Tensor>& tensors, const std::string& method,
    const std::string& codec, std::uint64_t steps, std::uint64_t seed, std::size_t totals, bool uneven_data,
    ModelSynchronizer::Access access, std::optional<c10::Device> gpu,
    std::function<std::string(bool)> pack_state, std::function<void(const pybind11::bytes&)> unpack_state,
    const std::string& journal, const std::string& replay, std::function<bool(std::size_t)> is_constant,
    std::optional<std::pair<double, double>> adam_betas,
    std::function<std::vector<double>(std::vector<double>)> max_over_shards,
    std::optional<bool> lists_optimizer_state) {
  const pybind11::gil_scoped_release unlocked;
  // Any program may have a GradScaler. But an elastic run exchanges the unscaled gradients.
  constexpr bool accepts_overflow = !std::is_same_v<Ranks, std::shared_ptr<ElasticRun>>;
  tutti::SyncOptions options{.method = method,
                             .steps = steps,
                             .reducer = {.codec = codec, .seed = seed},
                             .uneven_data = uneven_data,
                             .totals = totals,
                             .adam_betas = adam_betas,
                             .hooks = {.defers_broadcast = true,
                                       .lists_optimizer_state = lists_optimizer_state,
                                       .accepts_overflow = accepts_overflow,
                                       .is_constant = std::move(is_constant),
                                       .pack_state = std::move(pack_state)},
                             .research = {.replay = replay}};
  // This holds no Python object, since the group may destroy it after the interpreter has ended.
  if (!journal.empty()) {
    options.research.on_journal = [journal](std::string_view line) {
      std::ofstream file(journal, std::ios::app);
      file << line << '\n' << std::flush;
      if (!file) throw tutti::SystemError("synchronize: cannot write the journal '" + journal + "'");
    };
  }
  if (max_over_shards) {
    options.hooks.max_over_shards = [reduce = std::move(max_over_shards)](std::span<double> values) {
      const std::vector<double> largest = reduce({values.begin(), values.end()});
      for (std::size_t i = 0; i < values.size(); ++i) values[i] = largest.at(i);
    };
  }
  if (unpack_state) {
    options.hooks.unpack_state = [unpack = std::move(unpack_state)](std::string_view bytes) {
      const pybind11::gil_scoped_acquire lock;
      unpack(pybind11::bytes(bytes));
    };
  }
  return c10::make_intrusive<ModelSynchronizer>(std::move(ranks), tensors, std::move(options),
                                                std::move(access), gpu);
}

void define_membership(pybind11::module& module) {
  using pybind11::arg;
  using tutti::pytorch::with_errors_for_pytorch;
  using Location = std::variant<std::string, c10::intrusive_ptr<c10d::Store>>;
  const auto create_run = [](const Location& location, const std::string& host, tutti::Rank min_ranks,
                             tutti::Rank max_ranks, tutti::Rank expected_ranks, const std::string& identity,
                             double timeout, double host_timeout, const std::function<void(bool)>& on_wait) {
    return with_errors_for_pytorch([&] {
      const std::string* const name = std::get_if<std::string>(&location);
      return std::make_shared<ElasticRun>(name != nullptr
                                              ? tutti::open_store(*name)
                                              : tutti::pytorch::adapt_store(std::get<1>(location), host),
                                          tutti::MembershipOptions{min_ranks, max_ranks, expected_ranks,
                                                                   identity, timeout, host_timeout, on_wait});
    });
  };
  const auto generation = [](ElasticRun& self) {
    const auto member = with_errors_for_pytorch([&] { return self.member(); });
    const tutti::Membership& members = member->membership;
    return std::tuple(members.generation(), members.rank(), members.size(), members.has_left(),
                      members.change());
  };
  pybind11::class_<ElasticRun, std::shared_ptr<ElasticRun>>(module, "Membership")
      .def(pybind11::init(create_run), arg("store"), arg("host"), arg("min_ranks"), arg("max_ranks"),
           arg("expected_ranks"), arg("identity"), arg("timeout"), arg("host_timeout"), arg("on_wait"))
      .def("generation", generation)
      .def("someone_waits", [](ElasticRun& self) { return self.member()->membership.someone_waits(); })
      .def("set_site_size",
           [](ElasticRun& self, tutti::Rank ranks) { self.member()->membership.set_site_size(ranks); })
      .def("add_identity",
           [](ElasticRun& self, const std::string& lines) {
             with_errors_for_pytorch([&] { self.member()->membership.add_identity(lines); });
           })
      .def(
          "abort", [](ElasticRun& self) { self.member()->membership.abort("it is leaving the run"); },
          Unlocked())
      .def("close", &ElasticRun::close, Unlocked());
}

/// Runs Python's pending signal handlers, and rethrows their exception, such as KeyboardInterrupt.
void raise_pending_signal() {
  const pybind11::gil_scoped_acquire lock;
  if (PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
}

/// After a SIGTERM from any other process, this one lives on until its parent ends. A handler in Python would
/// need the GIL and not know the sender, and subprocesses would inherit a blocked signal.
void accept_sigterm_only_from_parent() {
  static pid_t parent = 0;
  parent = getppid();

  struct sigaction action {};

  action.sa_flags = SA_SIGINFO | SA_RESTART;
  action.sa_sigaction = [](int, siginfo_t* sent, void*) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (sent->si_pid == parent || getppid() != parent) _exit(0);
  };
  sigaction(SIGTERM, &action, nullptr);
}

void define_job(pybind11::module& module) {
  using tutti::Launcher;
  using tutti::NetworkInfo;
  using tutti::pytorch::with_errors_for_pytorch;
  pybind11::class_<Launcher> launcher(module, "Launcher");
  pybind11::enum_<Launcher::Kind>(launcher, "Kind")
      .value("none", Launcher::Kind::none)
      .value("open_mpi", Launcher::Kind::open_mpi)
      .value("mpich", Launcher::Kind::mpich)
      .value("pmix", Launcher::Kind::pmix)
      .value("slurm", Launcher::Kind::slurm)
      .value("torchrun", Launcher::Kind::torchrun)
      .value("tutti", Launcher::Kind::tutti);
  launcher.def(pybind11::init(&tutti::find_launcher))
      .def_readonly("kind", &Launcher::kind)
      .def_readonly("name", &Launcher::name)
      .def_readonly("rank", &Launcher::rank)
      .def_readonly("size", &Launcher::size)
      .def_readonly("local_rank", &Launcher::local_rank)
      .def_readonly("local_size", &Launcher::local_size)
      .def_readonly("offers_mpi", &Launcher::offers_mpi)
      .def_readonly("job", &Launcher::job)
      .def_readonly("master_host", &Launcher::master_host);
  pybind11::class_<NetworkInfo>(module, "Network")
      .def_readonly("transport", &NetworkInfo::transport)
      .def_readonly("interface", &NetworkInfo::interface)
      .def_readonly("address", &NetworkInfo::address)
      .def_readonly("hosts", &NetworkInfo::hosts);
  // Returns the network of the job, the node of each rank, and the MPI library.
  const auto start = [](int threads, double timeout) {
    return with_errors_for_pytorch([&] {
      tutti::Session& session = tutti::pytorch::start_session({.shares_mpi = true,
                                                               .compute_threads = threads,
                                                               .start_timeout = timeout,
                                                               .on_wait = raise_pending_signal});
      const tutti::Communicator& world = session.world();
      std::vector<tutti::Rank> nodes;
      for (tutti::Rank rank = 0; rank < world.size(); ++rank) nodes.push_back(world.node_of(rank));
      return std::tuple(world.network(), nodes, session.info().mpi_library);
    });
  };
  const auto broadcast = [](const std::string& text) {
    return with_errors_for_pytorch([&] { return tutti::pytorch::broadcast_in_job(text); });
  };
  module.def("start_session", start, pybind11::arg("threads"), pybind11::arg("timeout"), Unlocked());
  module.def("broadcast_in_job", broadcast, Unlocked());
  module.def("end_session", &tutti::pytorch::end_session, Unlocked());
}

/// Returns the entry for a value of ReducerOptions::codec, unless it names no built-in codec.
std::optional<tutti::CatalogEntry> find_codec(std::string_view codec) {
  for (const tutti::CatalogEntry& entry : tutti::list_codecs()) {
    if (entry.name == codec.substr(0, codec.find(':'))) return entry;
  }
  return std::nullopt;
}

void define_catalog(pybind11::module& module) {
  using tutti::CatalogEntry;
  using Option = tutti::OptionParser::Option;
  pybind11::class_<Option> option(module, "Option");
  pybind11::enum_<Option::Kind>(option, "Kind")
      .value("number", Option::Kind::number)
      .value("real", Option::Kind::real)
      .value("choice", Option::Kind::choice)
      .value("flag", Option::Kind::flag)
      .value("text", Option::Kind::text);
  option.def_readonly("kind", &Option::kind)
      .def_readonly("name", &Option::name)
      .def_readonly("fallback", &Option::fallback)
      .def_readonly("alternatives", &Option::alternatives)
      .def_readonly("meaning", &Option::meaning);
  pybind11::class_<CatalogEntry>(module, "CatalogEntry")
      .def_readonly("name", &CatalogEntry::name)
      .def_readonly("summary", &CatalogEntry::summary)
      .def_readonly("options", &CatalogEntry::options)
      .def_readonly("keeps_zeros", &CatalogEntry::keeps_zeros);
  module.def("list_methods", &tutti::list_methods);
  module.def("list_codecs", &tutti::list_codecs);
  module.def("find_codec", find_codec);
  module.def("why_no_gpu_kernels", &tutti::why_no_gpu_kernels, Unlocked());
  module.def("split_setting", &tutti::split_setting);
  pybind11::class_<tutti::Advice>(module, "Advice")
      .def_readonly("rate_factor", &tutti::Advice::rate_factor)
      .def_readonly("without_momentum", &tutti::Advice::without_momentum)
      .def_readonly("reason", &tutti::Advice::reason);
  module.def("codec_advice", [](const std::string& codec) {
    return tutti::pytorch::with_errors_for_pytorch([&] { return tutti::codec_advice(codec); });
  });
  module.def("method_advice", [](const std::string& method) {
    return tutti::pytorch::with_errors_for_pytorch([&] { return tutti::method_advice(method); });
  });
  module.def("may_return_to_bsp", [](const std::string& method, bool lists_optimizer_state) {
    return tutti::may_return_to_bsp(
        {.method = method, .hooks = {.lists_optimizer_state = lists_optimizer_state}});
  });
}

/// Returns a function that calls a member of the Synchronizer behind a ModelSynchronizer.
template <class... Arguments, class Member>
auto forward(Member member) {
  return [member](ModelSynchronizer& self, Arguments... arguments) {
    return self.call(
        [&](Synchronizer& synchronizer) { return std::invoke(member, synchronizer, arguments...); });
  };
}

void define_synchronizer(pybind11::module& module) {
  using pybind11::arg;
  using Request = Synchronizer::Request;
  pybind11::enum_<Synchronizer::Role>(module, "Role")
      .value("parameter", Synchronizer::Role::parameter)
      .value("buffer", Synchronizer::Role::buffer)
      .value("statistic", Synchronizer::Role::statistic)
      .value("momentum", Synchronizer::Role::momentum)
      .value("second_moment", Synchronizer::Role::second_moment);
  pybind11::class_<tutti::SyncTraits>(module, "Traits")
      .def_readonly("is_bulk_synchronous", &tutti::SyncTraits::is_bulk_synchronous)
      .def_readonly("averages_parameters", &tutti::SyncTraits::averages_parameters)
      .def_readonly("has_outer_momentum", &tutti::SyncTraits::has_outer_momentum)
      .def_readonly("amplifies_jumps", &tutti::SyncTraits::amplifies_jumps)
      .def_readonly("has_phases", &tutti::SyncTraits::has_phases)
      .def_readonly("is_lockstep", &tutti::SyncTraits::is_lockstep)
      .def_readonly("skips_steps", &tutti::SyncTraits::skips_steps)
      .def_readonly("remembers_model", &tutti::SyncTraits::remembers_model)
      .def_readonly("depends_on_gradients", &tutti::SyncTraits::depends_on_gradients)
      .def_readonly("changes_momentum", &tutti::SyncTraits::changes_momentum)
      .def_readonly("is_local_sgd", &tutti::SyncTraits::is_local_sgd)
      .def_readonly("averages_second_moments", &tutti::SyncTraits::averages_second_moments)
      .def_readonly("weights_replicas", &tutti::SyncTraits::weights_replicas)
      .def_readonly("may_enable_pace", &tutti::SyncTraits::may_enable_pace)
      .def_readonly("may_return_to_bsp", &tutti::SyncTraits::may_return_to_bsp);
  pybind11::class_<tutti::SyncStatistics>(module, "Statistics")
      .def_readonly("exchanges", &tutti::SyncStatistics::exchanges)
      .def_readonly("exchanges_due", &tutti::SyncStatistics::exchanges_due)
      .def_readonly("exchanges_dropped", &tutti::SyncStatistics::exchanges_dropped)
      .def_readonly("sent_bytes", &tutti::SyncStatistics::sent_bytes)
      .def_readonly("pace", &tutti::SyncStatistics::pace)
      .def_readonly("shortfall", &tutti::SyncStatistics::shortfall)
      .def_readonly("drops", &tutti::SyncStatistics::drops)
      .def_readonly("plan", &tutti::SyncStatistics::plan);
  const auto describe = [](const std::string& name, std::size_t count, std::size_t rows,
                           Synchronizer::Role role, bool compress, std::size_t fragment,
                           std::optional<at::ScalarType> dtype, std::optional<at::Tensor> values,
                           bool has_bf16_gradient, std::uintptr_t address) {
    using tutti::DType;
    const DType type = dtype == at::kBFloat16 ? DType::bf16 : dtype == at::kHalf ? DType::f16 : DType::f32;
    void* const memory = reinterpret_cast<void*>(address);  // NOLINT(performance-no-int-to-ptr)
    return ModelSynchronizer::Tensor{
        {.name = name,
         .values = dtype ? Synchronizer::Values(memory, 0, type) : Synchronizer::Values(),
         .gradient = {nullptr, 0, has_bf16_gradient ? DType::bf16 : DType::f32},
         .count = count,
         .rows = rows,
         .role = role,
         .compress = compress,
         .fragment = fragment},
        std::move(values)};
  };
  pybind11::class_<ModelSynchronizer::Tensor>(module, "Tensor")
      .def(pybind11::init(describe), arg("name"), arg("count"), arg("rows"), arg("role"), arg("compress"),
           arg("fragment"), arg("dtype"), arg("values"), arg("has_bf16_gradient"), arg("address"));
  pybind11::class_<tutti::State>(module, "State").def(pybind11::init(&tutti::pytorch::to_state));
  pybind11::class_<tutti::ContinuedSetting>(module, "ContinuedSetting")
      .def_readonly("setting", &tutti::ContinuedSetting::setting)
      .def_readonly("is_unchanged", &tutti::ContinuedSetting::is_unchanged);
  module.def("stored_setting", [](const tutti::State& saved) {
    return tutti::pytorch::with_errors_for_pytorch([&] { return tutti::stored_setting(saved); });
  });
  module.def("continue_setting", &tutti::continue_setting);
  pybind11::class_<Request>(module, "Request")
      .def_readonly("wants_gradient", &Request::wants_gradient)
      .def_readonly("shares_gradient", &Request::shares_gradient)
      .def_readonly("step", &Request::step)
      .def_readonly("rate_factor", &Request::rate_factor)
      .def_readonly("replica_ranks", &Request::replica_ranks);
  pybind11::class_<ModelSynchronizer, c10::intrusive_ptr<ModelSynchronizer>> synchronizer(module,
                                                                                          "Synchronizer");
  const auto define_constructor = [&](auto create_with_ranks) {
    synchronizer.def(pybind11::init(create_with_ranks), arg("ranks"), arg("tensors"), arg("method"),
                     arg("codec"), arg("steps"), arg("seed"), arg("totals"), arg("uneven_data"),
                     arg("access"), arg("gpu"), arg("pack_state") = nullptr, arg("unpack_state") = nullptr,
                     arg("journal") = "", arg("replay") = "", arg("is_constant") = nullptr,
                     arg("adam_betas") = pybind11::none(), arg("max_over_shards") = nullptr,
                     arg("lists_optimizer_state") = pybind11::none());
  };
  define_constructor(&create_synchronizer<c10::intrusive_ptr<Backend>>);
  define_constructor(&create_synchronizer<c10::intrusive_ptr<ModelSynchronizer>>);
  define_constructor(&create_synchronizer<std::shared_ptr<ElasticRun>>);
  synchronizer.def("next", forward<std::uint64_t>(&Synchronizer::next), Unlocked())
      .def("next_without_data", forward<std::uint64_t>(&Synchronizer::next_without_data), Unlocked())
      .def("average_in_replica", forward(&Synchronizer::average_in_replica), Unlocked())
      .def("is_late", forward([](Synchronizer& self) { return self.is_late(); }))
      .def("use_averaged_model", forward(&Synchronizer::use_averaged_model), Unlocked())
      .def("use_own_model", forward(&Synchronizer::use_own_model), Unlocked())
      .def("finish", &ModelSynchronizer::finish, Unlocked())
      .def("leave", forward(&Synchronizer::leave), Unlocked())
      .def("request_stop", forward(&Synchronizer::request_stop), Unlocked())
      .def("is_stopped", forward(&Synchronizer::is_stopped))
      .def("allgather", &ModelSynchronizer::allgather, Unlocked())
      .def("broadcast", &ModelSynchronizer::broadcast, Unlocked())
      .def("abort", &ModelSynchronizer::abort, Unlocked())
      .def("set_batch_size", forward<std::uint64_t, std::uint64_t>(&Synchronizer::set_batch_size))
      .def("set_learning_rate", forward<float>(&Synchronizer::set_learning_rate))
      .def("step", forward(&Synchronizer::step))
      .def("depends_on_time", forward(&Synchronizer::depends_on_time))
      .def("traits", forward(&Synchronizer::traits))
      .def("are_replicas_identical",
           forward([](Synchronizer& self) { return self.replicas() == Synchronizer::Replicas::identical; }))
      .def("statistics", forward(&Synchronizer::statistics), Unlocked())
      .def("write_gradients", &ModelSynchronizer::write_gradients, Unlocked())
      .def("read_gradients", &ModelSynchronizer::read_gradients, Unlocked())
      .def("write_totals", &ModelSynchronizer::write_totals)
      .def("read_totals", &ModelSynchronizer::read_totals)
      .def("save", &ModelSynchronizer::save, Unlocked())
      .def("restore", &ModelSynchronizer::restore, Unlocked());
}

void define_gradient_counter(pybind11::module& module) {
  using tutti::pytorch::BackwardPass;
  using tutti::pytorch::GradientCounter;
  pybind11::class_<BackwardPass, std::shared_ptr<BackwardPass>>(module, "BackwardPass")
      .def("expect", &BackwardPass::expect)
      .def("additions", &BackwardPass::additions);
  const auto create_counter = [](const std::vector<at::Tensor>& parameters, std::function<void()> begin,
                                 std::function<void(const std::vector<std::size_t>&)> complete) {
    return GradientCounter(parameters, {std::move(begin), std::move(complete)});
  };
  pybind11::class_<GradientCounter>(module, "GradientCounter")
      .def(pybind11::init(create_counter))
      .def("begin_pass", &GradientCounter::begin_pass)
      .def("end_pass", &GradientCounter::end_pass)
      .def("remove", &GradientCounter::remove);
}

}  // namespace

PYBIND11_MODULE(engine, module) {
  pybind11::module::import("torch.distributed");  // defines the base class
  pybind11::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(module, "Backend")
      .def(pybind11::init(&create), pybind11::arg("store"), pybind11::arg("rank"), pybind11::arg("size"),
           pybind11::arg("timeout"), pybind11::arg("common_host"), pybind11::arg("name"),
           pybind11::arg("group_name") = "", pybind11::arg("spans_world") = false,
           pybind11::arg("waits_for_reconfigure") = false, pybind11::arg("is_elastic") = false, Unlocked())
      .def("allocate", &Backend::allocate, pybind11::arg("bytes"), Unlocked())
      .def("network",
           [](Backend& self) {
             return tutti::pytorch::with_errors_for_pytorch(
                 [&] { return self.group()->connection("network")->network(); });
           })
      // If the default group has a device_id, new_group() calls this on the other ranks, which tutti does not
      // need.
      .def("perform_nocolor_split", [](Backend&, const pybind11::object& /*device*/) {})
      .def("_set_default_timeout", &Backend::setTimeout, pybind11::arg("timeout"));  // as in ProcessGroupGloo
  pybind11::register_exception_translator(
      [](std::exception_ptr error) {  // NOLINT(performance-unnecessary-value-param)
        tutti::pytorch::throw_if_interrupted();
        std::rethrow_exception(error);
      });
  define_catalog(module);
  define_gradient_counter(module);
  define_job(module);
  define_membership(module);
  define_synchronizer(module);
  module.def("concatenate_as_float", &tutti::pytorch::concatenate_as_float);
  module.def("hash_of", hash_of, Unlocked());
  module.def("accept_sigterm_only_from_parent", accept_sigterm_only_from_parent);
  module.def("watch_interrupts", &tutti::pytorch::watch_interrupts);
  module.def("drain_groups", &tutti::pytorch::drain_groups, Unlocked());
  module.def("finish_process", &tutti::pytorch::finish_process, Unlocked());
}
