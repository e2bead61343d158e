// The functions of tutti.h that make and end communicators: sessions, rendezvous and memberships.
#include <atomic>

#include "c_api/handles.hpp"

namespace tutti::c_api {
namespace {

struct SessionObject {
  static constexpr const char* kind = "session";
  std::shared_ptr<Session> session;
};

constexpr const char* allocation_kind = "result of tutti_alloc";

/// The handle that tutti_finalize() and tutti_abort() do not take as an argument.
std::atomic<void*> current_session = nullptr;

void* require_session(void* handle) {
  base::require(handle != nullptr, "tutti is not initialized; call tutti_init first");
  return handle;
}

const char* reason_or_default(const char* reason) {
  return reason != nullptr ? reason : "the program has given no reason";
}

std::shared_ptr<MembershipObject> driven_by_program(tutti_membership_t membership) {
  auto object = find<MembershipObject>(membership);
  base::require(!object->has_synchronizer,
                "this membership belongs to a synchronizer, which regroups and ends the run itself");
  return object;
}

}  // namespace

}  // namespace tutti::c_api

using namespace tutti;
using namespace tutti::c_api;

tutti_result_t tutti_init(const tutti_config_t* config, tutti_comm_t* world) {
  return guard(__func__, world, [&] {
    base::require(current_session == nullptr,
                  "tutti is already initialized; use tutti_comm_split or tutti_comm_from_mpi for further "
                  "communicators, or call tutti_finalize first");
    const tutti_config_t given = read_struct(config, "config");
    SessionOptions options{.emulate_link = or_empty(given.emulate_link),
                           .use_tuning_profile = given.ignore_tuning_profile == 0};
    if (given.mpi_comm != nullptr) options.mpi_communicator = *given.mpi_comm;
    const auto session = std::make_shared<Session>(options);
    current_session = add_handle<void*>(SessionObject{session});
    return add_root({session, &session->world()}, current_session);
  });
}

tutti_result_t tutti_finalize() {
  return guard(__func__, [&] { remove_entry(require_session(current_session.exchange(nullptr))); });
}

tutti_result_t tutti_abort(int32_t status) {
  return guard(__func__,
               [&] { find<SessionObject>(require_session(current_session))->session->abort(status); });
}

tutti_result_t tutti_join(const tutti_rendezvous_t* rendezvous, tutti_comm_t* comm) {
  return guard(__func__, comm, [&] {
    const tutti_rendezvous_t given = read_struct(rendezvous, "rendezvous");
    base::require(given.put != nullptr && given.get != nullptr,
                  "`rendezvous` needs the callbacks `put` and `get`");
    const auto put = [given](const std::string& key, const std::string& value) {
      check_callback(given.put(given.user, key.c_str(), value.data(), value.size()), "put");
    };
    const auto get = [given](const std::string& key) {
      const void* value = nullptr;
      std::size_t bytes = 0;
      check_callback(given.get(given.user, key.c_str(), &value, &bytes), "get");
      return std::string(bytes_at(value, bytes, "value"));
    };
    JoinOptions options{.common_host = or_empty(given.common_host), .timeout = given.timeout};
    if (given.on_wait != nullptr)
      options.on_wait = [given] { check_callback(given.on_wait(given.user), "on_wait"); };
    auto group = std::make_shared<Communicator>(join({given.rank, given.ranks, put, get}, options));
    return add_handle<tutti_comm_t>(CommObject{std::move(group)});
  });
}

tutti_result_t tutti_comm_from_mpi_handle(int32_t handle, tutti_comm_t* comm) {
  return guard(__func__, comm, [&] {
    return add_handle<tutti_comm_t>(CommObject{std::make_shared<Communicator>(from_mpi(handle))});
  });
}

tutti_result_t tutti_comm_rank(tutti_comm_t comm, int32_t* rank) {
  return guard(__func__, rank, [&] { return communicator_of(comm)->rank(); });
}

tutti_result_t tutti_comm_size(tutti_comm_t comm, int32_t* ranks) {
  return guard(__func__, ranks, [&] { return communicator_of(comm)->size(); });
}

tutti_result_t tutti_comm_node_count(tutti_comm_t comm, int32_t* nodes) {
  return guard(__func__, nodes, [&] { return communicator_of(comm)->node_count(); });
}

tutti_result_t tutti_comm_local_rank(tutti_comm_t comm, int32_t* local_rank) {
  return guard(__func__, local_rank, [&] { return communicator_of(comm)->local_rank(); });
}

tutti_result_t tutti_comm_node_of(tutti_comm_t comm, int32_t rank, int32_t* node) {
  return guard(__func__, node, [&] { return communicator_of(comm)->node_of(rank); });
}

tutti_result_t tutti_comm_traffic(tutti_comm_t comm, uint64_t* messages, uint64_t* bytes) {
  return guard(__func__, [&] {
    const Traffic traffic = communicator_of(comm)->traffic();
    required(messages, "messages") = traffic.messages;
    required(bytes, "bytes") = traffic.bytes;
  });
}

tutti_result_t tutti_comm_set_timeout(tutti_comm_t comm, double seconds) {
  return guard(__func__, [&] { communicator_of(comm)->set_timeout(seconds); });
}

tutti_result_t tutti_comm_wait_all(tutti_comm_t comm) {
  return guard(__func__, [&] { communicator_of(comm)->wait_all(); });
}

tutti_result_t tutti_comm_abort(tutti_comm_t comm, const char* reason) {
  return guard(__func__, [&] { communicator_of(comm)->abort(reason_or_default(reason)); });
}

tutti_result_t tutti_comm_split(tutti_comm_t comm, int32_t color, int32_t key, tutti_comm_t* part) {
  return guard(__func__, part, [&] {
    const auto parent = find<CommObject>(comm);
    auto group = std::make_shared<Communicator>(parent->communicator->split(color, key));
    return add_handle<tutti_comm_t>(CommObject{std::move(group), parent->root}, parent->root);
  });
}

tutti_result_t tutti_comm_free(tutti_comm_t* comm) {
  return guard(__func__, [&] {
    base::require(required(comm, "comm") == nullptr || find<CommObject>(*comm)->root != *comm,
                  "this communicator belongs to the session or to a membership; call tutti_finalize or "
                  "tutti_membership_free instead");
    free_handle<CommObject>(comm);
  });
}

tutti_result_t tutti_alloc(tutti_comm_t comm, size_t bytes, void** memory) {
  return guard(__func__, memory, [&] {
    const auto buffer =
        std::make_shared<Buffer<std::uint8_t>>(communicator_of(comm)->allocate<std::uint8_t>(bytes));
    return bytes == 0 ? nullptr : add_entry(buffer, allocation_kind, nullptr, buffer->data());
  });
}

tutti_result_t tutti_free(void* memory) {
  return guard(__func__, [&] {
    if (memory == nullptr) return;
    find_entry(memory, allocation_kind);
    remove_entry(memory);
  });
}

tutti_result_t tutti_membership_create(const tutti_membership_config_t* config,
                                       tutti_membership_t* membership) {
  return guard(__func__, membership, [&] {
    const tutti_membership_config_t given = read_struct(config, "config");
    base::require(given.store != nullptr,
                  "`config` needs a `store`: a shared directory, or etcd://HOST:PORT/PREFIX");
    MembershipOptions options{.max_ranks = given.max_ranks,
                              .identity = or_empty(given.identity),
                              .timeout = given.timeout,
                              .host_timeout = given.host_timeout};
    if (given.min_ranks != 0) options.min_ranks = given.min_ranks;
    if (given.expected_ranks != 0) options.expected_ranks = given.expected_ranks;
    if (given.on_wait != nullptr) {
      options.on_wait = [given](bool has_too_few) {
        check_callback(given.on_wait(given.user, has_too_few ? 1 : 0), "on_wait");
      };
    }
    return add_handle<tutti_membership_t>(
        MembershipObject{std::make_shared<Membership>(open_store(given.store), options)});
  });
}

tutti_result_t tutti_membership_free(tutti_membership_t* membership) {
  return guard(__func__, [&] { free_handle<MembershipObject>(membership); });
}

tutti_result_t tutti_membership_next(tutti_membership_t membership, uint64_t step, tutti_comm_t* comm) {
  return guard(__func__, comm, [&] {
    const auto object = driven_by_program(membership);
    remove_entry(std::exchange(object->generation, nullptr));
    if (Communicator* const group = object->membership->next(step))
      object->generation = add_root({object->membership, group}, membership);
    return object->generation;
  });
}

tutti_result_t tutti_membership_end(tutti_membership_t membership, int32_t is_complete, int32_t* has_ended) {
  return guard(__func__, has_ended,
               [&] { return driven_by_program(membership)->membership->end(is_complete != 0); });
}

tutti_result_t tutti_membership_abort(tutti_membership_t membership, const char* reason) {
  return guard(__func__,
               [&] { find<MembershipObject>(membership)->membership->abort(reason_or_default(reason)); });
}

tutti_result_t tutti_membership_someone_waits(tutti_membership_t membership, int32_t* waits) {
  return guard(__func__, waits,
               [&] { return find<MembershipObject>(membership)->membership->someone_waits(); });
}

tutti_result_t tutti_membership_is_complete(tutti_membership_t membership, int32_t* is_complete) {
  return guard(__func__, is_complete,
               [&] { return find<MembershipObject>(membership)->membership->is_complete(); });
}

tutti_result_t tutti_membership_has_left(tutti_membership_t membership, int32_t* has_left) {
  return guard(__func__, has_left,
               [&] { return find<MembershipObject>(membership)->membership->has_left(); });
}

tutti_result_t tutti_membership_rank(tutti_membership_t membership, int32_t* rank) {
  return guard(__func__, rank, [&] { return find<MembershipObject>(membership)->membership->rank(); });
}

tutti_result_t tutti_membership_size(tutti_membership_t membership, int32_t* ranks) {
  return guard(__func__, ranks, [&] { return find<MembershipObject>(membership)->membership->size(); });
}

tutti_result_t tutti_membership_generation(tutti_membership_t membership, uint64_t* generation) {
  return guard(__func__, generation,
               [&] { return find<MembershipObject>(membership)->membership->generation(); });
}

tutti_result_t tutti_membership_change(tutti_membership_t membership, const char** change) {
  return guard(__func__, change,
               [&] { return find<MembershipObject>(membership)->membership->change().c_str(); });
}
