#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

/// Messages between two ranks of a communicator. They are independent of collectives: any thread may call
/// these functions at any time, unless MPI was initialized below MPI_THREAD_MULTIPLE.
///
///     if (group.rank() == 0) tutti::send(group, std::as_bytes(std::span(row)), 1).wait();
///     if (group.rank() == 1) tutti::receive(group, std::as_writable_bytes(std::span(row)), 0).wait();
namespace tutti {

/// Starts to send `data`, which is in host memory, to rank `to`, as MPI_Isend. The data is sent or copied
/// before this function returns. Messages with the same tag arrive in the order in which they were sent.
///
/// `timeout` is a time limit in seconds, instead of that of the communicator; 0 means none. After it, wait()
/// throws TimeoutError. If the other rank has ended or left, wait() throws PeerLostError.
///
/// A send cannot be taken back. After a TimeoutError, or if the handle is released, the message stays queued
/// and is still delivered, so do not send it again. The end of the communicator waits for such messages, up
/// to its time limit. As in MPI, a complete send does not prove that the other rank will ask for the message.
///
/// A rank may send to itself. Throws InvalidArgument if `to` is out of range.
[[nodiscard]] TUTTI_API Work send(Communicator& group, std::span<const std::byte> data, Rank to,
                                  std::uint32_t tag = 0, std::optional<double> timeout = {});

/// Posts a receive for the next message with this tag, like MPI_Irecv. An empty `from` matches any source. If
/// `source` is not null, it receives the rank of the sender. The message must be exactly as long as `data`,
/// or wait() throws MismatchError. If `size` is not null, a shorter message is accepted too: `size` receives
/// its length in bytes, and the rest of `data` is left unchanged. For `timeout` and errors, see send().
///
/// A receive that times out, or whose handle is released before wait() or test() has reported its end, is
/// withdrawn: its message goes to the next receive, even if it has already arrived. The content of `data` is
/// unspecified after a release, and unchanged after an error.
[[nodiscard]] TUTTI_API Work receive(Communicator& group, std::span<std::byte> data,
                                     std::optional<Rank> from = {}, std::uint32_t tag = 0,
                                     Rank* source = nullptr, std::optional<double> timeout = {},
                                     std::size_t* size = nullptr);

}  // namespace tutti
