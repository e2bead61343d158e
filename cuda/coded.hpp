#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "compressed_allreduce/compressed_allreduce.hpp"
#include "compressed_allreduce/exchange.hpp"
#include "cuda/api.hpp"

namespace tutti::cuda {

using compressed_allreduce::Exchange;

/// Calls visit(exchange) for this exchange and all that follow it.
template <class Visit>
void for_each_exchange(Exchange& first, const Visit& visit) {
  visit(first);
  for (auto next = first.next(); next; next = next->next()) visit(*next);
}

/// Parts of messages begin at multiples of 16 bytes.
constexpr std::size_t padded(std::size_t bytes) {
  return (bytes + 15) / 16 * 16;
}

/// Whether a kernel, ours or NCCL's, may access elements of this size at this address. The API accepts other
/// addresses too, so exchanges reduce those buffers in their scratch memory.
inline bool is_aligned(const void* buffer, std::size_t element_bytes) {
  return reinterpret_cast<std::uintptr_t>(buffer) % element_bytes == 0;
}

/// Collects the addresses of up to most_peers messages for a kernel.
Messages messages_of(std::span<const std::byte* const> sent);

/// Divides the sums in the whole bucket by the number of ranks if the call is an average.
void divide_bucket(KernelApi& kernels, const compressed_allreduce::CompressedAllreduce& request, Rank ranks,
                   Stream stream);

/// Creates the exchange for any collective on GPU buffers. The prescale of the call must be 1, and a
/// reduction can have at most most_peers ranks. The buffers must outlive the exchange, but the array
/// `call.counts` need not.
std::unique_ptr<Exchange> make_dense_exchange(DeviceApi& api, const collectives::Call& call, Rank rank,
                                              Rank ranks);

/// Creates the exchange for powersgd. Throws InvalidArgument if there are more ranks than one launch adds up.
std::unique_ptr<Exchange> make_factor_exchange(DeviceApi& api,
                                               const compressed_allreduce::CompressedAllreduce& request,
                                               Rank rank, Rank ranks);

/// Creates the exchange for the codec of the request. `api` and everything that the request refers to must
/// outlive it.
std::unique_ptr<Exchange> make_coded_exchange(DeviceApi& api,
                                              const compressed_allreduce::CompressedAllreduce& request,
                                              Rank rank, Rank ranks);

}  // namespace tutti::cuda
