// The functions of tutti.h for collectives and messages.
#include <exception>
#include <limits>
#include <numeric>

#include "c_api/handles.hpp"
#include "collectives/communicator/mpi_in_place.hpp"

namespace tutti::c_api {
namespace {

DType element_type(tutti_dtype_t type) {
  return enumerator(type, DType::u64, "type");
}

/// Converts the arguments common to all collectives, and builds views from pointers and per-rank counts.
class Call {
 public:
  Call(tutti_comm_t comm, tutti_dtype_t type, const tutti_call_t* options)
      : comm_(find<CommObject>(comm)), type_(element_type(type)) {
    if (options == nullptr) return;
    const tutti_call_t given = read_struct(options, "options");
    options_ = {.name = or_empty(given.name),
                .prescale = given.prescale == 0 ? 1 : given.prescale,
                .order = order_from(given.order),
                .algorithm = or_empty(given.algorithm),
                .stream = stream_from(given.stream, given.has_stream)};
    if (given.combine == nullptr) return;
    const auto combine = [function = given.combine, user = given.user](void* left, const void* right,
                                                                       std::size_t count) {
      check_callback(function(user, left, right, count), "combine");
    };
    custom_op_ = {combine, given.element_bytes != 0 ? given.element_bytes : size_of(type_),
                  given.is_commutative != 0};
  }

  /// Calls `reduce` with the Op or the CustomOp that a constant stands for.
  template <class Reduce>
  auto with_op(tutti_op_t op, const Reduce& reduce) const {
    return op == TUTTI_CUSTOM ? reduce(custom_op_) : reduce(enumerator(op, Op::bit_xor, "op"));
  }

  Communicator& group() const { return *comm_->communicator; }

  const CallOptions& options() const { return options_; }

  std::span<const std::size_t> per_rank(const std::size_t* counts) const {
    return array(counts, ranks(), "counts");
  }

  template <class Void>
  BasicView<Void> block(Void* data, std::size_t count) const {
    return {data, count, type_};
  }

  template <class Void>
  BasicView<Void> own_block(Void* data, const std::size_t* counts) const {
    return block(data, per_rank(counts)[static_cast<std::size_t>(group().rank())]);
  }

  template <class Void>
  BasicView<Void> blocks(Void* data, std::size_t count) const {
    base::require(count <= std::numeric_limits<std::size_t>::max() / ranks(),
                  "{} blocks of {} elements do not fit in memory", ranks(), count);
    return block(data, count * ranks());
  }

  /// Communicator refuses counts whose sum overflows.
  template <class Void>
  BasicView<Void> blocks(Void* data, const std::size_t* counts) const {
    const auto all = per_rank(counts);
    return block(data, std::accumulate(all.begin(), all.end(), std::size_t{0}));
  }

 private:
  std::size_t ranks() const { return static_cast<std::size_t>(group().size()); }

  std::shared_ptr<CommObject> comm_;
  DType type_;
  CallOptions options_;
  CustomOp custom_op_;
};

/// Starts a nonblocking operation by calling `post`, and stores its handle in `*work`.
template <class Post>
tutti_result_t start(const char* function, tutti_work_t* work, const Post& post) {
  return guard(function, work, [&] { return add_handle<tutti_work_t>(WorkObject{post()}); });
}

std::optional<double> timeout_of(const tutti_message_t& options) {
  if (options.timeout == 0) return {};
  return options.timeout == std::numeric_limits<double>::infinity() ? 0 : options.timeout;
}

Work post_send(const void* data, std::size_t count, tutti_dtype_t type, Rank to, std::uint32_t tag,
               tutti_comm_t comm, const tutti_message_t* options, bool blocks) {
  const auto object = find<CommObject>(comm);
  Communicator* const group = object->communicator.get();
  const ConstView view(data, count, element_type(type));
  const std::optional<double> timeout = timeout_of(read_struct(options, "options"));
  if (!blocks) return group->send_async(view, to, tag, timeout);
  group->send(view, to, tag, timeout);
  return {};
}

Work post_receive(void* data, std::size_t count, tutti_dtype_t type, Rank from, std::uint32_t tag,
                  tutti_comm_t comm, const tutti_message_t* options, bool blocks) {
  const tutti_message_t given = read_struct(options, "options");
  const auto object = find<CommObject>(comm);
  Communicator* const group = object->communicator.get();
  const View view(data, count, element_type(type));
  const std::optional<Rank> sender = from == TUTTI_ANY_SOURCE ? std::nullopt : std::optional(from);
  const ReceiveOptions converted{given.source, given.count, timeout_of(given)};
  if (!blocks) return group->receive_async(view, sender, tag, converted);
  group->receive(view, sender, tag, converted);
  return {};
}

void wait_and_free(tutti_work_t& work) {
  if (work == nullptr) return;
  const auto object = std::static_pointer_cast<WorkObject>(take_entry(work, WorkObject::kind));
  work = nullptr;
  object->work.wait();
}

}  // namespace

}  // namespace tutti::c_api

using namespace tutti;
using namespace tutti::c_api;

tutti_result_t tutti_allreduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                               tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.with_op(op, [&](const auto& reduction) {
      call.group().allreduce(call.block(in, count), call.block(out, count), reduction, call.options());
    });
  });
}

tutti_result_t tutti_iallreduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                                tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.with_op(op, [&](const auto& reduction) {
      return call.group().allreduce_async(call.block(in, count), call.block(out, count), reduction,
                                          call.options());
    });
  });
}

tutti_result_t tutti_reduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                            int32_t root, tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.with_op(op, [&](const auto& reduction) {
      call.group().reduce(call.block(in, count), call.block(out, count), reduction, root, call.options());
    });
  });
}

tutti_result_t tutti_ireduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                             int32_t root, tutti_comm_t comm, const tutti_call_t* options,
                             tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.with_op(op, [&](const auto& reduction) {
      return call.group().reduce_async(call.block(in, count), call.block(out, count), reduction, root,
                                       call.options());
    });
  });
}

tutti_result_t tutti_reduce_scatter(const void* in, void* out, size_t count, tutti_dtype_t type,
                                    tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.with_op(op, [&](const auto& reduction) {
      call.group().reduce_scatter(call.blocks(in, count), call.block(out, count), reduction, call.options());
    });
  });
}

tutti_result_t tutti_ireduce_scatter(const void* in, void* out, size_t count, tutti_dtype_t type,
                                     tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options,
                                     tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.with_op(op, [&](const auto& reduction) {
      return call.group().reduce_scatter_async(call.blocks(in, count), call.block(out, count), reduction,
                                               call.options());
    });
  });
}

tutti_result_t tutti_reduce_scatterv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                     tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.with_op(op, [&](const auto& reduction) {
      call.group().reduce_scatterv(call.blocks(in, counts), call.own_block(out, counts),
                                   call.per_rank(counts), reduction, call.options());
    });
  });
}

tutti_result_t tutti_ireduce_scatterv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                      tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options,
                                      tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.with_op(op, [&](const auto& reduction) {
      return call.group().reduce_scatterv_async(call.blocks(in, counts), call.own_block(out, counts),
                                                call.per_rank(counts), reduction, call.options());
    });
  });
}

tutti_result_t tutti_broadcast(void* data, size_t count, tutti_dtype_t type, int32_t root, tutti_comm_t comm,
                               const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().broadcast(call.block(data, count), root, call.options());
  });
}

tutti_result_t tutti_ibroadcast(void* data, size_t count, tutti_dtype_t type, int32_t root, tutti_comm_t comm,
                                const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().broadcast_async(call.block(data, count), root, call.options());
  });
}

tutti_result_t tutti_allgather(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                               const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().allgather(call.block(in, count), call.blocks(out, count), call.options());
  });
}

tutti_result_t tutti_iallgather(const void* in, void* out, size_t count, tutti_dtype_t type,
                                tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().allgather_async(call.block(in, count), call.blocks(out, count), call.options());
  });
}

tutti_result_t tutti_allgatherv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().allgatherv(call.own_block(in, counts), call.blocks(out, counts), call.per_rank(counts),
                            call.options());
  });
}

tutti_result_t tutti_iallgatherv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                 tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().allgatherv_async(call.own_block(in, counts), call.blocks(out, counts),
                                         call.per_rank(counts), call.options());
  });
}

tutti_result_t tutti_alltoall(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                              const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().alltoall(call.blocks(in, count), call.blocks(out, count), call.options());
  });
}

tutti_result_t tutti_ialltoall(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                               const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().alltoall_async(call.blocks(in, count), call.blocks(out, count), call.options());
  });
}

tutti_result_t tutti_alltoallv(const void* in, const size_t* in_counts, void* out, const size_t* out_counts,
                               tutti_dtype_t type, tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    if (collectives::is_mpi_in_place(in)) in_counts = out_counts;
    call.group().alltoallv(call.blocks(in, in_counts), call.per_rank(in_counts), call.blocks(out, out_counts),
                           call.per_rank(out_counts), call.options());
  });
}

tutti_result_t tutti_ialltoallv(const void* in, const size_t* in_counts, void* out, const size_t* out_counts,
                                tutti_dtype_t type, tutti_comm_t comm, const tutti_call_t* options,
                                tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    if (collectives::is_mpi_in_place(in)) in_counts = out_counts;
    return call.group().alltoallv_async(call.blocks(in, in_counts), call.per_rank(in_counts),
                                        call.blocks(out, out_counts), call.per_rank(out_counts),
                                        call.options());
  });
}

tutti_result_t tutti_gather(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                            tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().gather(call.block(in, count), call.blocks(out, count), root, call.options());
  });
}

tutti_result_t tutti_igather(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                             tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().gather_async(call.block(in, count), call.blocks(out, count), root, call.options());
  });
}

tutti_result_t tutti_scatter(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                             tutti_comm_t comm, const tutti_call_t* options) {
  return guard(__func__, [&] {
    const Call call(comm, type, options);
    call.group().scatter(call.blocks(in, count), call.block(out, count), root, call.options());
  });
}

tutti_result_t tutti_iscatter(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                              tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] {
    const Call call(comm, type, options);
    return call.group().scatter_async(call.blocks(in, count), call.block(out, count), root, call.options());
  });
}

tutti_result_t tutti_barrier(tutti_comm_t comm) {
  return guard(__func__, [&] { communicator_of(comm)->barrier(); });
}

tutti_result_t tutti_ibarrier(tutti_comm_t comm, tutti_work_t* work) {
  return start(__func__, work, [&] { return communicator_of(comm)->barrier_async(); });
}

tutti_result_t tutti_send(const void* data, size_t count, tutti_dtype_t type, int32_t to, uint32_t tag,
                          tutti_comm_t comm, const tutti_message_t* options) {
  return guard(__func__, [&] { post_send(data, count, type, to, tag, comm, options, true); });
}

tutti_result_t tutti_isend(const void* data, size_t count, tutti_dtype_t type, int32_t to, uint32_t tag,
                           tutti_comm_t comm, const tutti_message_t* options, tutti_work_t* work) {
  return start(__func__, work, [&] { return post_send(data, count, type, to, tag, comm, options, false); });
}

tutti_result_t tutti_recv(void* data, size_t count, tutti_dtype_t type, int32_t from, uint32_t tag,
                          tutti_comm_t comm, const tutti_message_t* options) {
  return guard(__func__, [&] { post_receive(data, count, type, from, tag, comm, options, true); });
}

tutti_result_t tutti_irecv(void* data, size_t count, tutti_dtype_t type, int32_t from, uint32_t tag,
                           tutti_comm_t comm, const tutti_message_t* options, tutti_work_t* work) {
  return start(__func__, work,
               [&] { return post_receive(data, count, type, from, tag, comm, options, false); });
}

tutti_result_t tutti_wait(tutti_work_t* work) {
  return guard(__func__, [&] { wait_and_free(required(work, "work")); });
}

tutti_result_t tutti_test(tutti_work_t* work, int32_t* done) {
  return guard(__func__, [&] {
    required(done, "done") = 0;
    if (required(work, "work") != nullptr && !find<WorkObject>(*work)->work.test()) return;
    *done = 1;
    wait_and_free(*work);
  });
}

tutti_result_t tutti_waitall(size_t count, tutti_work_t* works) {
  return guard(__func__, [&] {
    std::exception_ptr first_failure;
    for (tutti_work_t& work : array(works, count, "works")) {
      try {
        wait_and_free(work);
      } catch (...) {
        if (!first_failure) first_failure = std::current_exception();
      }
    }
    if (first_failure) std::rethrow_exception(first_failure);
  });
}

tutti_result_t tutti_work_free(tutti_work_t* work) {
  return guard(__func__, [&] { free_handle<WorkObject>(work); });
}
