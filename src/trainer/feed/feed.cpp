#include "feed/feed.hpp"

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <utility>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "base/wait.hpp"
#include "data/order.hpp"

namespace tutti::feed {
namespace {

/// Most images that are changed before the fastest reader needs them. The rest of the ring keeps older ones,
/// for readers that join late.
constexpr std::uint64_t lookahead = 4096;

/// Creates the socket of a feed.
transport::DescriptorServer server_of(const std::string& feed) {
  const std::string name = socket_name(feed);
  base::require(!transport::connect_to(name), "a feed with the name '{}' is running; choose another --name",
                feed);
  return transport::DescriptorServer(name);
}

data::Split images_of(const Feed::Options& options) {
  const data::Augmentation augmentation(options.changes.augment, options.changes.seed);
  base::require(static_cast<bool>(augmentation),
                "--augment is missing: a feed changes images, for example by affine:shift=2:rotate=10");
  data::Split split = data::load(options.source);
  augmentation.require_images(split.train, options.source.source);
  return split;
}

}  // namespace

std::string socket_name(const std::string& feed) {
  constexpr std::size_t longest = 64;
  base::require(!feed.empty() && feed.size() <= longest,
                "the name of the feed has {} characters; expected 1 to {}", feed.size(), longest);
  return fmt::format("tutti-feed-{}-{}", geteuid(), feed);
}

Feed::Feed(const Options& options, std::function<void(const std::string&)> report)
    : server_(server_of(options.name)),
      report_(std::move(report)),
      samples_(images_of(options), options.changes, options.ring_bytes) {
  for (std::uint64_t i = 0; i < options.threads; ++i) threads_.emplace_back([this] { work(); });
}

Feed::~Feed() {
  stop_ = true;
  for (std::thread& thread : threads_) thread.join();
}

std::uint64_t Feed::taken() const {
  const std::scoped_lock lock(mutex_);
  std::uint64_t sum = taken_;
  for (const Cursor* const reader : readers_) sum += reader->taken;
  return sum;
}

void Feed::serve(const std::function<bool()>& stop) {
  constexpr int longest_wait = 50;  // ms
  while (!stop()) {
    std::vector<pollfd> sockets{{server_.socket().number(), POLLIN, 0}};
    for (const Peer& peer : peers_) sockets.push_back({peer.connection.number(), POLLIN, 0});
    if (poll(sockets.data(), sockets.size(), longest_wait) <= 0) continue;
    // The first peers come first, so that a job that has ended is not in the way of the next one.
    std::size_t i = 0;
    std::erase_if(peers_, [&](Peer& peer) { return sockets[++i].revents != 0 && !hear(peer); });
    if (sockets[0].revents == 0) continue;
    std::optional<transport::Descriptor> connection = server_.serve_next(samples_.descriptor().number());
    if (connection && *connection) peers_.push_back({.connection = std::move(*connection), .who = {}});
  }
}

/// Reads the message of a peer. Returns false if its process has ended or closed the connection.
bool Feed::hear(Peer& peer) {
  JoinRequest request;
  if (recv(peer.connection.number(), &request, sizeof request, MSG_DONTWAIT) == sizeof request) {
    // A peer has one cursor. An earlier one would never be released, and would hold all readers up.
    leave(peer);
    peer.cursor = nullptr;
    join(peer, request);
    return true;
  }
  leave(peer);
  return false;
}

void Feed::join(Peer& peer, const JoinRequest& request) {
  const std::scoped_lock lock(mutex_);
  const std::span<Cursor> cursors = samples_.cursors();
  const auto free = std::ranges::find_if(
      cursors, [&](const Cursor& cursor) { return std::ranges::count(readers_, &cursor) == 0; });
  JoinReply reply{.position = request.position, .cursor = static_cast<std::uint64_t>(free - cursors.begin())};
  if (free != cursors.end()) {
    const std::uint64_t epoch = samples_.samples();
    if (readers_.empty() && (request.position < oldest() || request.position > next_))
      restart(request.position);
    if (reply.position > next_)  // others are in an earlier epoch
      reply.position -=
          std::min(reply.position / epoch, base::ceil_div(reply.position - next_, epoch)) * epoch;
    if (reply.position < oldest()) reply.position += base::ceil_div(oldest() - reply.position, epoch) * epoch;
    free->next = reply.position;
    free->taken = 0;
    peer.cursor = &*free;
    readers_.push_back(peer.cursor);
    peer.who = fmt::format("process {} (rank {} of {})", request.process, request.rank, request.ranks);
    report_(fmt::format("{} joined, and begins in epoch {}", peer.who, reply.position / epoch + 1));
  }
  send(peer.connection.number(), &reply, sizeof reply, MSG_NOSIGNAL);
}

void Feed::leave(const Peer& peer) {
  if (peer.cursor == nullptr) return;
  const std::scoped_lock lock(mutex_);
  std::erase(readers_, peer.cursor);
  taken_ += peer.cursor->taken;
  report_(fmt::format("{} left after {} samples", peer.who, peer.cursor->taken.load()));
}

/// Returns the position of the oldest image in the ring.
std::uint64_t Feed::oldest() const {
  return std::max(first_, next_ - std::min<std::uint64_t>(next_, samples_.capacity()));
}

/// Empties the ring, and continues at another position.
void Feed::restart(std::uint64_t position) {
  ++restarts_;
  first_ = next_ = position;
  for (std::size_t i = 0; i < samples_.capacity(); ++i) samples_.stamp(i) = 0;
}

/// Returns the next image to change, or nothing while no reader needs one soon.
std::optional<Feed::Job> Feed::next_job() {
  const std::scoped_lock lock(mutex_);
  if (readers_.empty()) return std::nullopt;
  std::uint64_t slowest = ~std::uint64_t{0};
  std::uint64_t fastest = 0;
  for (const Cursor* const reader : readers_) {
    const std::uint64_t next = reader->next;
    slowest = std::min(slowest, next);
    fastest = std::max(fastest, next);
  }
  if (slowest > next_) restart(slowest);
  const std::uint64_t ahead = std::min<std::uint64_t>(lookahead, samples_.capacity() / 4);
  if (next_ >= std::min(slowest + samples_.capacity(), fastest + ahead)) return std::nullopt;
  return Job{.position = next_++, .ring = restarts_};
}

/// Changes images until the feed ends.
void Feed::work() {
  const data::Split split = samples_.split();
  const data::Augmentation augmentation(samples_.changes().augment, samples_.changes().seed);
  const std::size_t epoch = samples_.samples();
  data::SampleOrder order(epoch, epoch, samples_.changes().seed);  // a step is an epoch
  std::vector<float> image(split.train.features);
  base::Backoff backoff({});
  while (!stop_) {
    const std::optional<Job> job = next_job();
    if (!job) {
      backoff.wait_once();
      continue;
    }
    backoff.reset();
    const std::size_t number = job->position / epoch;
    augmentation.apply(split.train, order.global_batch(number)[job->position % epoch], number, image);
    const std::scoped_lock lock(mutex_);
    ++made_;
    if (job->ring != restarts_) continue;
    std::ranges::copy(image, samples_.image(job->position).begin());
    samples_.stamp(job->position).store(job->position + 1, std::memory_order_release);
  }
}

}  // namespace tutti::feed
