#include "collectives.hpp"

#include <ATen/ATen.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <numeric>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "types.hpp"

namespace tutti::pytorch {
namespace {

/// Calls use(data) with the tensor, or with a plain copy that is then written back.
template <class Use>
void modify_in_place(const at::Tensor& tensor, const Use& use) {
  const at::Tensor data = plain(tensor);
  use(data);
  if (!data.is_same(tensor)) tensor.copy_(data);
}

/// libtutti compares call names across ranks. It sees many dtypes as the same type or as bytes, so naming
/// each call after its dtype lets it detect a mismatch.
CallOptions typed(const at::Tensor& tensor, double prescale = 1) {
  return {.name = c10::toString(tensor.scalar_type()), .prescale = prescale};
}

/// Returns plain `input`, or a copy if it shares memory with plain `output`. libtutti allows that only for
/// its in-place calls, in which the input starts `in_place_offset` bytes after the output.
at::Tensor unaliased_from(const at::Tensor& output, const at::Tensor& input,
                          std::optional<std::intptr_t> in_place_offset = {}) {
  const std::intptr_t offset = reinterpret_cast<std::intptr_t>(input.const_data_ptr()) -
                               reinterpret_cast<std::intptr_t>(output.const_data_ptr());
  const bool overlaps = offset < static_cast<std::intptr_t>(output.nbytes()) &&
                        -offset < static_cast<std::intptr_t>(input.nbytes());
  return overlaps && offset != in_place_offset ? input.clone() : input;
}

std::intptr_t offset_of_own(const Communicator& group, const at::Tensor& block) {
  return group.rank() * static_cast<std::intptr_t>(block.nbytes());
}

std::vector<std::size_t> sizes_of(const std::vector<at::Tensor>& tensors) {
  std::vector<std::size_t> bytes;
  for (const at::Tensor& tensor : tensors) bytes.push_back(tensor.nbytes());
  return bytes;
}

/// Returns a flat tensor of the type of `like` with room for all parts. It is valid until the next call.
at::Tensor scratch_for(Connection& group, const std::vector<at::Tensor>& parts, const at::Tensor& like) {
  constexpr std::size_t max_kept_bytes = 64 << 20;
  std::int64_t count = 0;
  for (const at::Tensor& part : parts) count += part.numel();
  const std::size_t bytes = static_cast<std::size_t>(count) * like.itemsize();
  if (bytes == 0 || bytes > max_kept_bytes) return at::empty({count}, like.options());
  if (group.scratch.size() < bytes) group.scratch = std::vector<std::byte>(bytes);
  return at::from_blob(group.scratch.data(), {count}, like.options());
}

/// Returns `all`, with the elements of all parts one after another.
at::Tensor concatenated(const std::vector<at::Tensor>& parts, at::Tensor all) {
  std::int64_t at = 0;
  for (const at::Tensor& part : parts) {
    all.narrow(0, at, part.numel()).view(part.sizes()).copy_(part);
    at += part.numel();
  }
  return all;
}

/// Copies a plain tensor to one of any shape and layout, with which it may share memory.
void copy_elements(const at::Tensor& from, const at::Tensor& to) {
  to.copy_((from.is_alias_of(to) ? from.clone() : from).view(to.sizes()));
}

/// Does the reverse of concatenated().
void copy_parts(const at::Tensor& all, const std::vector<at::Tensor>& parts) {
  std::int64_t at = 0;
  for (const at::Tensor& part : parts) {
    part.copy_(all.narrow(0, at, part.numel()).view(part.sizes()));
    at += part.numel();
  }
}

/// The memory of a contiguous tensor, as elements of this type.
View view_of(const at::Tensor& tensor, DType type = DType::u8) {
  return {tensor.data_ptr(), tensor.nbytes() / size_of(type), type};
}

/// Calls reduce(in, out, op, options) with the arguments of libtutti for a reduction of plain tensors.
template <class Reduce>
void with_reduction(const at::Tensor& input, const at::Tensor& output, const c10d::ReduceOp& op,
                    const Reduce& reduce) {
  if (input.scalar_type() == at::kShort && op.op_ == c10d::ReduceOp::AVG) {  // the sum may not fit in int16
    const at::Tensor wide_input = input.to(at::kInt);
    const at::Tensor wide_output = at::empty(output.sizes(), wide_input.options());
    reduce(view_of(wide_input, DType::i32), view_of(wide_output, DType::i32), Op::average, typed(input));
    output.copy_(wide_output);
    return;
  }
  const Reduction reduction = reduction_for(op, input.scalar_type());
  const View in = view_of(input, reduction.type);
  const View out = view_of(output, reduction.type);
  if (const Op* const known = std::get_if<Op>(&reduction.op))
    return reduce(in, out, *known, typed(input, reduction.prescale));
  // Ranks cannot compare functions, but they compare names.
  const std::string name = c10::str(input.scalar_type(), " ", name_of_reduction(op));
  reduce(in, out, std::get<CustomOp>(reduction.op), CallOptions{.name = name});
}

/// Returns the tensors of all ranks, which differ only in the size of one dimension. Ranks with different
/// names get a MismatchError.
std::vector<at::Tensor> gather_slices(Communicator& group, const at::Tensor& tensor, std::int64_t dimension,
                                      const std::string& name) {
  const at::Tensor slices = plain(tensor.movedim(dimension, 0));
  const auto ranks = static_cast<std::size_t>(group.size());
  std::vector<std::int64_t> sizes(ranks);
  const std::int64_t own = slices.size(0);
  group.allgather(own, sizes, {.name = name});
  std::vector<std::int64_t> shape = slices.sizes().vec();
  shape[0] = std::accumulate(sizes.begin(), sizes.end(), std::int64_t{0});
  const at::Tensor all = at::empty(shape, slices.options());
  const std::size_t slice_bytes = shape[0] == 0 ? 0 : all.nbytes() / static_cast<std::size_t>(shape[0]);
  std::vector<std::size_t> bytes;
  for (const std::int64_t size : sizes) bytes.push_back(static_cast<std::size_t>(size) * slice_bytes);
  group.allgatherv(view_of(slices), view_of(all), bytes);
  std::vector<at::Tensor> parts = all.split_with_sizes(sizes);
  for (at::Tensor& part : parts) part = part.movedim(0, dimension);
  return parts;
}

/// Returns the sum of sparse tensors with the shape and type of `like`, each of which is coalesced.
///
/// coalesce() adds values with equal indices in no defined order. That matters from three values on, so
/// tensors are added in pairs, in the binary tree of Order::canonical.
at::Tensor sparse_sum(at::TensorList indices, at::TensorList values, const at::Tensor& like) {
  const auto coalesced = [&like](const at::Tensor& where, const at::Tensor& what) {
    return at::sparse_coo_tensor(where, what, like.sizes(), like.options()).coalesce();
  };
  if (indices.size() <= 2) return coalesced(at::cat(indices, 1), at::cat(values));
  const std::size_t half = std::bit_ceil(indices.size()) / 2;
  const at::Tensor a = sparse_sum(indices.slice(0, half), values.slice(0, half), like);
  const at::Tensor b = sparse_sum(indices.slice(half), values.slice(half), like);
  return coalesced(at::cat({a.indices(), b.indices()}, 1), at::cat({a.values(), b.values()}));
}

}  // namespace

at::Tensor plain(const at::Tensor& tensor) {
  // The memory of a view such as conj() has other values than the view.
  if (tensor.is_conj() || tensor.is_neg()) return tensor.resolve_conj().resolve_neg().contiguous();
  return tensor.contiguous();
}

void require_same_lists(Communicator& group, const std::vector<at::Tensor>& tensors) {
  if (tensors.size() == 1) return;  // its call differs from the one below, and checks the rest
  std::string name = std::to_string(tensors.size()) + " tensors:";
  for (const at::Tensor& tensor : tensors)
    name += " " + std::to_string(tensor.numel()) + " " + c10::toString(tensor.scalar_type());
  std::uint8_t unused = 0;
  group.allreduce(unused, Op::max, {.name = name});
}

void allreduce(Communicator& group, const at::Tensor& tensor, const c10d::ReduceOp& op) {
  modify_in_place(tensor, [&](const at::Tensor& data) {
    with_reduction(data, data, op, [&](View in, View out, const auto& reduction, const CallOptions& options) {
      group.allreduce(in, out, reduction, options);
    });
  });
}

void allreduce_sparse(Communicator& group, const at::Tensor& tensor) {
  const at::Tensor own = tensor.coalesce();
  const std::string name = c10::str(own.scalar_type(), own.sizes(), " sparse in ", own.sparse_dim());
  const std::vector<at::Tensor> indices = gather_slices(group, own.indices(), 1, name);
  const std::vector<at::Tensor> values = gather_slices(group, own.values(), 0, name);
  // PyTorch does not check indices by default, and would later write wherever a peer's index points.
  const at::Tensor limits = at::tensor(own.sizes().slice(0, static_cast<std::size_t>(own.sparse_dim())));
  for (std::size_t rank = 0; rank < indices.size(); ++rank) {
    TORCH_CHECK_VALUE(!(indices[rank].lt(0) | indices[rank].ge(limits.unsqueeze(1))).any().item<bool>(),
                      "all_reduce: the sparse tensor of rank ", rank, " has an index outside its shape ",
                      own.sizes());
  }
  tensor.copy_(sparse_sum(indices, values, own));
}

void reduce(Communicator& group, const at::Tensor& tensor, const c10d::ReduceOp& op, Rank root) {
  const bool is_root = group.rank() == root;
  const auto use = [&](const at::Tensor& data) {
    with_reduction(data, is_root ? data : data.new_empty({0}), op,
                   [&](View in, View out, const auto& reduction, const CallOptions& options) {
                     group.reduce(in, out, reduction, root, options);
                   });
  };
  is_root ? modify_in_place(tensor, use) : use(plain(tensor));
}

void reduce_scatter(Communicator& group, const at::Tensor& input, const at::Tensor& output,
                    const c10d::ReduceOp& op) {
  modify_in_place(output, [&](const at::Tensor& block) {
    const at::Tensor data = unaliased_from(block, plain(input), -offset_of_own(group, block));
    with_reduction(data, block, op,
                   [&](View in, View out, const auto& reduction, const CallOptions& options) {
                     group.reduce_scatter(in, out, reduction, options);
                   });
  });
}

void reduce_scatter(Connection& group, const std::vector<at::Tensor>& inputs, const at::Tensor& output,
                    const c10d::ReduceOp& op) {
  const at::Tensor all = concatenated(inputs, scratch_for(group, inputs, output));
  const std::vector<std::size_t> sizes = sizes_of(inputs);
  if (std::ranges::count(sizes, output.nbytes()) == group.size())
    return reduce_scatter(group, all, output, op);
  modify_in_place(output, [&](const at::Tensor& block) {
    with_reduction(all, block, op, [&](View in, View out, const auto& reduction, const CallOptions& options) {
      const std::size_t per_element = in.count / static_cast<std::size_t>(all.numel());
      std::vector<std::size_t> counts;
      for (const at::Tensor& input : inputs)
        counts.push_back(static_cast<std::size_t>(input.numel()) * per_element);
      group.reduce_scatterv(in, out, counts, reduction, options);
    });
  });
}

// Where nothing is added, all element types are transferred as bytes.

void allgather(Communicator& group, const at::Tensor& input, const at::Tensor& output) {
  modify_in_place(output, [&](const at::Tensor& all) {
    const at::Tensor data = unaliased_from(all, plain(input), offset_of_own(group, input));
    group.allgather(view_of(data), view_of(all), typed(data));
  });
}

void broadcast(Communicator& group, const at::Tensor& tensor, Rank root) {
  const auto use = [&](const at::Tensor& data) { group.broadcast(view_of(data), root, typed(data)); };
  group.rank() == root ? use(plain(tensor)) : modify_in_place(tensor, use);
}

void allgather(Connection& group, const at::Tensor& input, const std::vector<at::Tensor>& outputs) {
  const std::vector<std::size_t> sizes = sizes_of(outputs);
  const at::Tensor all = scratch_for(group, outputs, input);
  if (std::ranges::count(sizes, input.nbytes()) == group.size()) {
    allgather(group, input, all);
  } else {
    const at::Tensor data = plain(input);
    group.allgatherv(view_of(data), view_of(all), sizes, typed(data));
  }
  copy_parts(all, outputs);
}

// The root passes its own block to libtutti as if it were in place, and copies it only once, itself.

void gather(Connection& group, const at::Tensor& input, const std::vector<at::Tensor>& outputs, Rank root) {
  const at::Tensor data = plain(input);
  if (group.rank() != root) return group.gather(view_of(data), {}, root, typed(data));
  const at::Tensor all = scratch_for(group, outputs, input).view({group.size(), input.numel()});
  group.gather(view_of(all[root]), view_of(all), root, typed(data));
  copy_elements(data, outputs[static_cast<std::size_t>(root)]);
  for (Rank rank = 0; rank < group.size(); ++rank) {
    if (rank != root) copy_elements(all[rank], outputs[static_cast<std::size_t>(rank)]);
  }
}

void scatter(Connection& group, const std::vector<at::Tensor>& inputs, const at::Tensor& output, Rank root) {
  if (group.rank() != root) {
    return modify_in_place(
        output, [&](const at::Tensor& block) { group.scatter({}, view_of(block), root, typed(block)); });
  }
  const at::Tensor all = scratch_for(group, inputs, output).view({group.size(), output.numel()});
  for (Rank rank = 0; rank < group.size(); ++rank) {
    if (rank != root) copy_elements(plain(inputs[static_cast<std::size_t>(rank)]), all[rank]);
  }
  group.scatter(view_of(all), view_of(all[root]), root, typed(output));
  copy_elements(plain(inputs[static_cast<std::size_t>(root)]), output);
}

void alltoall(Communicator& group, const at::Tensor& input, std::span<const std::size_t> sent,
              const at::Tensor& output, std::span<const std::size_t> received) {
  modify_in_place(output, [&](const at::Tensor& result) {
    const at::Tensor data = unaliased_from(result, plain(input));
    if (sent.empty()) {
      group.alltoall(view_of(data), view_of(result), typed(data));
    } else {
      group.alltoallv(view_of(data), sent, view_of(result), received, typed(data));
    }
  });
}

void alltoall(Connection& group, const std::vector<at::Tensor>& inputs,
              const std::vector<at::Tensor>& outputs) {
  std::vector<at::Tensor> both = inputs;
  both.insert(both.end(), outputs.begin(), outputs.end());
  std::int64_t sent = 0;
  for (const at::Tensor& input : inputs) sent += input.numel();
  const at::Tensor scratch = scratch_for(group, both, inputs[0]);
  const at::Tensor received = scratch.slice(0, sent);
  alltoall(group, concatenated(inputs, scratch.slice(0, 0, sent)), sizes_of(inputs), received,
           sizes_of(outputs));
  copy_parts(received, outputs);
}

}  // namespace tutti::pytorch
