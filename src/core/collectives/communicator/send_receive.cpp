// Point-to-point send and receive: validates the arguments and forwards to Mailbox.
#include <cmath>
#include <string>

#include "base/error.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti {
namespace {

using collectives::CommunicatorState;
using collectives::MessageCall;

/// Checks the arguments of a send or a receive. It formats no text unless one is wrong.
MessageCall checked_message(CommunicatorState& state, bool is_send, ConstView data, std::optional<Rank> peer,
                            std::uint32_t tag, std::optional<double> timeout) {
  const std::string_view name = is_send ? "send" : "receive";
  base::require(static_cast<std::size_t>(data.type) < dtype_count,
                "{}: the element type {} is not an enumerator of DType", name, static_cast<int>(data.type));
  base::require(
      data.count <= collectives::max_elements && data.count * size_of(data.type) <= collectives::max_elements,
      "{} of {} elements: that does not fit in memory", name, data.count);
  const MessageCall call{is_send, peer, tag, data.count * size_of(data.type),
                         timeout ? Seconds(*timeout) : state.timeout()};
  base::require(!peer || (*peer >= 0 && *peer < state.size()),
                "{} of {} bytes with tag {} {} rank {}, which is not a rank of this communicator (0 to {})",
                name, call.bytes, tag, is_send ? "to" : "from", peer.value_or(0), state.size() - 1);
  state.check_open(name);
  const auto title = [&] { return describe(call, state.transport()); };
  if (call.bytes > 0 && data.data == nullptr)
    base::fail<InvalidArgument>("{}: the buffer is a null pointer", title());
  if (state.devices() != nullptr &&
      state.is_device_memory({static_cast<const std::byte*>(data.data), call.bytes}))
    base::fail<InvalidArgument>("{}: the buffer is in GPU memory; copy it to host memory", title());
  if (timeout && !(*timeout >= 0 && std::isfinite(*timeout)))
    base::fail<InvalidArgument>("{}: the time limit is {} s; expected a positive number, or 0 for no limit",
                                title(), *timeout);
  return call;
}

}  // namespace

Work Communicator::send_bytes(ConstView data, Rank to, std::uint32_t tag, std::optional<double> timeout,
                              bool blocks) {
  const MessageCall call = checked_message(*state_, /*is_send=*/true, data, to, tag, timeout);
  const std::span bytes(static_cast<const std::byte*>(data.data), call.bytes);
  if (!blocks) return state_->handle_of(state_->mailbox().start_send(call, bytes));
  state_->mailbox().send(call, bytes);
  return {};
}

Work Communicator::receive_bytes(const detail::Operands& buffers, std::optional<Rank> from, std::uint32_t tag,
                                 const ReceiveOptions& options, bool blocks) {
  const View& data = buffers.out;
  const MessageCall call = checked_message(*state_, /*is_send=*/false, {data.data, data.count, data.type},
                                           from, tag, options.timeout);
  const std::span bytes(static_cast<std::byte*>(data.data), call.bytes);
  const collectives::Envelope envelope{options.source, options.count, buffers.out_width * size_of(data.type)};
  if (!blocks) return Work(state_->mailbox().start_receive(call, bytes, envelope));
  state_->mailbox().receive(call, bytes, envelope);
  return {};
}

}  // namespace tutti
