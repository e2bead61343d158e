#include "bootstrap/rendezvous.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/random.hpp"
#include "base/settings.hpp"
#include "bootstrap/book_relay.hpp"

namespace tutti::bootstrap {
namespace {

/// The first byte of each message from rank 0.
enum class Announcement : char {
  missing = 'm',       ///< followed by the missing ranks in words
  listen = 'l',        ///< followed by the argument for Contact::listen()
  refusal = 'r',       ///< followed by the reason
  timeout = 't',       ///< followed by the missing ranks in words
  address_book = 'g',  ///< followed by the token, and a line for each contact
  parent = 'p',        ///< followed by the token, and the contact of the rank that will have the address book
};

/// The other ranks first send their contacts, and after the token only these messages.
constexpr std::string_view book_request = "?";
constexpr std::string_view book_confirmation = "!";

constexpr Seconds report_interval{2};
constexpr const char* invitation_key = "rank 0";

void announce(net::Stream& stream, Announcement kind, std::string_view content) {
  stream.send_frame(std::string(1, static_cast<char>(kind)).append(content));
}

/// Returns "rank 3" or "ranks 3, 5-9", for ranks in ascending order. Long lists are cut.
std::string list_ranks(const std::vector<Rank>& ranks) {
  constexpr std::size_t max_runs = 8;
  std::vector<std::string> runs;
  std::size_t first = 0;
  while (first < ranks.size() && runs.size() < max_runs) {
    std::size_t last = first;
    while (last + 1 < ranks.size() && ranks[last + 1] == ranks[last] + 1) ++last;
    runs.push_back(last == first ? fmt::format("{}", ranks[first])
                                 : fmt::format("{}-{}", ranks[first], ranks[last]));
    first = last + 1;
  }
  return fmt::format("rank{} {}{}", ranks.size() == 1 ? "" : "s", fmt::join(runs, ", "),
                     first < ranks.size() ? fmt::format(" and {} more", ranks.size() - first) : "");
}

/// Enforces the rendezvous timeout, and logs at growing intervals whom this rank is waiting for.
class RendezvousDeadline {
 public:
  RendezvousDeadline(const Participant& participant, Seconds now) : participant_(participant), start_(now) {}

  bool has_passed(const net::Poller& poller) const { return poller.now() >= start_ + participant_.timeout; }

  /// Waits for the next event. Throws TimeoutError at the timeout. `level` is that of the log lines.
  void wait(net::Poller& poller, const std::function<std::string()>& awaited,
            base::Level level = base::Level::warning) {
    const Seconds waited = poller.now() - start_;
    if (has_passed(poller))
      base::fail<TimeoutError>("rank {} of {} on {} timed out after {:g} s waiting for {}{}",
                               participant_.rank, participant_.size, base::host_name(),
                               participant_.timeout.count(), awaited(), participant_.advice);
    if (waited >= next_warning_) {
      participant_.log(level, "has waited {:.0f} s (the timeout is {:g} s) for {}{}", waited.count(),
                       participant_.timeout.count(), awaited(), participant_.advice);
      next_warning_ = 4 * waited;
    }
    if (participant_.check) {
      if (waited >= next_check_) {
        participant_.check();
        next_check_ = waited + check_interval;
      }
      poller.wake_at(start_ + next_check_);
    }
    if (participant_.advance_mpi && participant_.advance_mpi())
      poller.wake_at(poller.now() + mpi_poll_interval);
    poller.wake_at(start_ + std::min(next_warning_, participant_.timeout));
    poller.wait();
  }

 private:
  static constexpr Seconds check_interval{0.1};

  const Participant& participant_;
  Seconds start_;
  Seconds next_check_ = check_interval;
  Seconds next_warning_{5};
};

/// Rank 0's side of the rendezvous.
class RendezvousServer {
 public:
  RendezvousServer(const Participant& participant, net::Credentials credentials, net::Socket endpoint)
      : participant_(participant),
        credentials_(std::move(credentials)),
        listener_(std::in_place, std::move(endpoint), credentials_, participant.log),
        clients_(static_cast<std::size_t>(participant.size)) {}

  net::AddressBook run() {
    RendezvousDeadline deadline(participant_, poller_.now());
    while (true) {
      for (net::Caller& caller : listener_->advance(poller_)) admit(std::move(caller));
      for (Client& client : clients_) read(client);
      const bool are_all_present =
          std::all_of(clients_.begin() + 1, clients_.end(), std::mem_fn(&Client::is_present));
      if (are_all_present && assign_listen_addresses()) return send_address_book(deadline);
      wait(deadline, [this] { return missing(); });
    }
  }

 private:
  struct Client {
    std::unique_ptr<net::Stream> stream = {};  ///< null while the rank is absent
    std::optional<net::Contact> contact = {};
    std::optional<std::string> assigned_host = {};  ///< where rank 0 has told it to listen
    std::size_t pending_assignments = 0;            ///< `listen` messages that it has not answered
    Seconds next_report{0};
    bool awaits_book = false;    ///< from the new token until its confirmation
    bool was_sent_book = false;  ///< by rank 0 itself

    bool is_present() const { return contact.has_value(); }

    /// A client sends its contact on arrival, and again in reply to each `listen`.
    bool owes_contact() const { return !contact || pending_assignments > 0; }

    bool listens() const { return contact && contact->port != 0 && pending_assignments == 0; }
  };

  void admit(net::Caller caller) {
    const net::Hello& hello = caller.hello;
    if (hello.purpose != net::Purpose::rendezvous) return;
    listener_->welcome(*caller.stream);
    caller.stream->socket().keep_alive(rendezvous_keep_alive, rendezvous_keep_alive);
    const std::string address = caller.stream->socket().peer();
    const bool is_valid_rank = hello.from > 0 && hello.from < participant_.size;
    if (hello.size != participant_.size || !is_valid_rank) {
      const std::string reason = fmt::format(
          "the process at {} claims to be rank {} of {}, but rank 0 ({}) expects {} ranks; give all the same "
          "WORLD_SIZE, and each job its own MASTER_PORT",
          address, hello.from, hello.size, self_.location, participant_.size);
      participant_.log.once(base::Level::warning, "{}", reason);
      return announce(*caller.stream, Announcement::refusal, reason);
    }
    Client& client = clients_[static_cast<std::size_t>(hello.from)];
    // The newer process wins, since the older one may be on a host that has vanished silently.
    if (client.stream)
      announce(
          *client.stream, Announcement::refusal,
          fmt::format("another process, at {}, also claims to be rank {}; give each process its own RANK",
                      address, hello.from));
    // A rendezvous usually ends before the first report, which spares the messages.
    client = {.stream = std::move(caller.stream), .next_report = poller_.now() + Seconds(0.25)};
  }

  bool has_news(const Client& client) const {
    return client.stream &&
           (!poller_.is_quiet(client.stream->socket().descriptor()) || client.stream->has_input());
  }

  void read(Client& client) {
    if (!has_news(client)) return;
    client.stream->flush();
    try {
      while (const auto frame = client.stream->take_frame(max_contact_bytes)) {
        base::require(client.owes_contact(), "unsolicited contact");
        if (client.contact) --client.pending_assignments;
        client.contact = net::Contact::decode(*frame);
      }
    } catch (const InvalidArgument&) {
      client.stream->reject();
    }
    if (client.stream->end() != net::Stream::End::none) client = {};
  }

  /// Returns the address on which the processes of this host listen; see Contact::listen().
  std::string own_host() const {
    std::string host = "127.0.0.1";
    for (const Client& client : clients_) {
      if (!client.contact || client.contact->stack == self_.stack) continue;
      host = client.stream->socket().local().host;
      if (!net::is_loopback(host)) return host;
      host = "";  // it has come through a tunnel
    }
    return host;
  }

  /// Tells the clients that have no address yet where to listen. Returns whether all are listening.
  bool assign_listen_addresses() {
    const std::string host_here = own_host();
    for (Client& client : std::span(clients_).subspan(1)) {
      const std::string host = client.contact->stack == self_.stack ? host_here : "";
      // The assignment can change if a rank is restarted on another host.
      const bool needs_address =
          client.assigned_host ? *client.assigned_host != host : client.contact->port == 0;
      if (!needs_address) continue;
      client.assigned_host = host;
      ++client.pending_assignments;
      announce(*client.stream, Announcement::listen, host);
    }
    return std::all_of(clients_.begin() + 1, clients_.end(), std::mem_fn(&Client::listens));
  }

  std::string missing() const {
    std::vector<Rank> absent;
    std::vector<Rank> unresponsive;
    for (Rank rank = 1; rank < participant_.size; ++rank) {
      const Client& client = clients_[static_cast<std::size_t>(rank)];
      if (!client.stream) absent.push_back(rank);
      if (client.stream && client.owes_contact()) unresponsive.push_back(rank);
    }
    if (absent.empty()) return list_ranks(unresponsive) + ", which came and then stopped answering";
    return fmt::format("{} to join; check that {} started, and can reach rank 0 ({})", list_ranks(absent),
                       absent.size() == 1 ? "it was" : "they were", self_.location);
  }

  /// Names the ranks that hold up the address book, but not the ranks below them in the tree.
  std::string missing_confirmations() const {
    const auto awaits_book = [this](Rank rank) {
      return clients_[static_cast<std::size_t>(rank)].awaits_book;
    };
    std::vector<Rank> late;
    for (Rank rank = 1; rank < participant_.size; ++rank) {
      if (awaits_book(rank) && !awaits_book(net::parent_in_tree(rank))) late.push_back(rank);
    }
    return list_ranks(late) +
           " to take the addresses of the others; look for a stopped process, or for a firewall that does "
           "not admit TUTTI_PORTS";
  }

  /// Tells the clients whom rank 0 waits for, and waits for the next event.
  void wait(RendezvousDeadline& deadline, const std::function<std::string()>& awaited) {
    const bool has_timed_out = deadline.has_passed(poller_);
    std::string text;
    for (Client& client : clients_) {
      if (!client.stream) continue;
      const bool is_due = poller_.now() >= client.next_report;
      if (is_due && has_vanished(*client.stream, poller_)) {
        client = {};
        poller_.wake_at(poller_.now());  // it may have been the last one that rank 0 waited for
        continue;
      }
      if (is_due || has_timed_out) {
        if (text.empty()) text = awaited();
        announce(*client.stream, has_timed_out ? Announcement::timeout : Announcement::missing, text);
        client.next_report = poller_.now() + report_interval;
      }
      poller_.wake_at(client.next_report);
      client.stream->watch(poller_);
    }
    deadline.wait(poller_, awaited);
  }

  static void send_book_once(Client& client, const std::string& table) {
    if (!std::exchange(client.was_sent_book, true))
      announce(*client.stream, Announcement::address_book, table);
  }

  void read_confirmation(Client& client, const std::string& table) {
    if (has_news(client)) {
      client.stream->flush();
      while (const auto frame = client.stream->take_frame(book_confirmation.size())) {
        if (*frame == book_request) send_book_once(client, table);
        if (*frame == book_confirmation) client.awaits_book = false;
      }
    }
    // The group will report the loss of this rank.
    if (client.stream && client.stream->is_broken()) client = {};
  }

  net::AddressBook send_address_book(RendezvousDeadline& deadline) {
    listener_.reset();
    net::AddressBook book{.rank = 0, .contacts = {}, .credentials = credentials_};
    book.credentials.token = net::make_token();
    book.listener = self_.listen(own_host(), participant_.options);
    clients_.front().contact = self_;
    std::string table = book.credentials.token;
    for (const Client& client : clients_) {
      book.contacts.push_back(*client.contact);
      table += client.contact->encode() + '\n';
    }
    for (Rank rank = 1; rank < participant_.size; ++rank) {
      Client& client = clients_[static_cast<std::size_t>(rank)];
      client.awaits_book = true;
      const auto parent = static_cast<std::size_t>(net::parent_in_tree(rank));
      if (parent == 0)
        send_book_once(client, table);
      else
        announce(*client.stream, Announcement::parent,
                 book.credentials.token + book.contacts[parent].encode());
    }
    while (true) {
      for (Client& client : clients_) read_confirmation(client, table);
      if (std::ranges::none_of(clients_, &Client::awaits_book)) return book;
      wait(deadline, [this] { return missing_confirmations(); });
    }
  }

  const Participant& participant_;
  net::Credentials credentials_;
  std::optional<net::Listener> listener_;
  net::Contact self_ = net::Contact::of_this_process();
  std::vector<Client> clients_;  ///< by rank; the first one is not used before the end
  net::Poller poller_;
};

/// Where rank 0 waits, and the token that it expects.
struct Invitation {
  std::vector<net::Address> addresses;
  std::string token;
  bool has_guessed_ports = false;  ///< if so, other programs and jobs may listen at some of the addresses
  std::vector<net::Address> unlikely_addresses = {};
};

/// The other ranks' side of the rendezvous.
class RendezvousClient {
 public:
  /// `find` returns the newest invitation, or nothing if there is none yet. `advice` says what to check if
  /// rank 0 cannot be reached.
  RendezvousClient(const Participant& participant, net::Credentials credentials,
                   std::function<std::optional<Invitation>()> find, std::string advice)
      : participant_(participant),
        find_(std::move(find)),
        advice_(std::move(advice)),
        credentials_(std::move(credentials)) {}

  net::AddressBook run() {
    RendezvousDeadline deadline(participant_, poller_.now());
    while (true) {
      if (poller_.now() >= next_lookup_) look_up();
      if (dial_) advance_dial();
      if (stream_) {
        stream_->flush();
        while (const auto frame = stream_->take_frame(max_book_bytes(participant_.size))) handle(*frame);
        if (relay_) advance_relay();
        if (stream_->is_broken() || has_vanished(*stream_, poller_)) {
          if (relay_ && relay_->has_book()) return std::move(*relay_).finish();
          forget_invitation();  // rank 0 has ended, and may be started again
        }
      }
      if (stream_) stream_->watch(poller_);
      poller_.wake_at(next_lookup_);
      deadline.wait(
          poller_, [this] { return awaited(); }, hears_rank_0() ? base::Level::info : base::Level::warning);
    }
  }

 private:
  /// Time between two lookups while nothing shows that the invitation is stale.
  static constexpr Seconds slow_lookup_interval{2};
  static constexpr Seconds answer_limit_at_guessed_port{3};
  /// Time after which a rank also tries the unlikely addresses. Until then, rank 0 is probably just late.
  static constexpr Seconds search_delay{2};

  /// Reads the invitation. This goes on while a rank is connected, because the process at the other end may
  /// be a rank 0 of an earlier attempt that is frozen or cut off.
  void look_up() {
    const std::optional<Invitation> found = find_();
    const bool is_new = found && found->token != invitation_token_;
    if (is_new) {
      forget_invitation();
      invitation_token_ = credentials_.token = found->token;
      dial_.emplace(found->addresses, credentials_,
                    net::Hello{.from = participant_.rank, .size = participant_.size});
      has_guessed_ports_ = found->has_guessed_ports;
      if (has_guessed_ports_) dial_->limit_answers(answer_limit_at_guessed_port);
      if (!found->unlikely_addresses.empty()) {
        search_.emplace(found->unlikely_addresses, credentials_,
                        net::Hello{.from = participant_.rank, .size = participant_.size});
        search_->limit_answers(answer_limit_at_guessed_port);
        search_begins_ = poller_.now() + search_delay;
      }
    }
    // A store serves all ranks, so it is asked less often as the wait goes on.
    lookup_interval_ = std::min(lookup_interval_ * 1.25, Seconds(1));
    next_lookup_ = base::SteadyClock().now() + (is_new || stream_ ? slow_lookup_interval : lookup_interval_);
  }

  void forget_invitation() {
    invitation_token_.clear();
    dial_.reset();
    search_.reset();
    stream_.reset();
    // The address book may have been lost with the connection. The others must not wait at this address then.
    listener_ = {};
    relay_.reset();
    has_confirmed_ = false;
    missing_.clear();
    next_lookup_ = poller_.now() + lookup_interval_;
  }

  void advance(net::Dial& dial) {
    stream_ = dial.advance(poller_);
    if (dial.failure() != net::Dial::Failure::credentials) return;
    // If only one end has a secret, the listener at a guessed port may be another job.
    base::require(has_guessed_ports_ && !dial.has_met_own_job(), "rank {} on {} cannot join rank 0 at {}",
                  participant_.rank, base::host_name(), dial.problem());
    other_secret_ = dial.problem();
  }

  void advance_dial() {
    // Two names may lead to the same host, where a second greeting would replace the first.
    if (!search_ || !search_->has_greeted()) advance(*dial_);
    if (search_ && !stream_ && !dial_->has_greeted()) {
      if (poller_.now() >= search_begins_)
        advance(*search_);
      else
        poller_.wake_at(search_begins_);
    }
    if (dial_->failures() > 0) next_lookup_ = std::min(next_lookup_, poller_.now() + lookup_interval_);
    if (!stream_) return;
    dial_.reset();
    search_.reset();
    stream_->socket().keep_alive(rendezvous_keep_alive, rendezvous_keep_alive);
    next_lookup_ = poller_.now() + slow_lookup_interval;
    last_heard_ = poller_.now();
    self_ = net::Contact::of_this_process();
    const std::string host = stream_->socket().local().host;
    const bool is_beside_rank_0 = net::is_loopback(host) || host == stream_->socket().remote().host;
    if (!is_beside_rank_0) listener_ = self_.listen(host, participant_.options);
    stream_->send_frame(self_.encode());
  }

  /// Handles a message from rank 0.
  void handle(const std::string& frame) {
    last_heard_ = poller_.now();
    const auto kind = static_cast<Announcement>(frame.empty() ? '\0' : frame.front());
    const std::string content = frame.substr(frame.empty() ? 0 : 1);
    switch (kind) {
      case Announcement::missing: missing_ = content; return;
      case Announcement::listen:
        listener_ = {};
        listener_ = self_.listen(content, participant_.options);
        stream_->send_frame(self_.encode());
        return;
      case Announcement::refusal:
        base::fail<InvalidArgument>("rank 0 has refused rank {} ({}): {}", participant_.rank, self_.location,
                                    content);
      case Announcement::timeout: base::fail<TimeoutError>("rank 0 timed out waiting for {}", content);
      case Announcement::address_book:
        start_relay(content.substr(0, net::Credentials::token_size));
        return relay_->set_book(content.substr(net::Credentials::token_size));
      case Announcement::parent:
        start_relay(content.substr(0, net::Credentials::token_size));
        return relay_->call_parent(
            net::Contact::decode(content.substr(net::Credentials::token_size)).addresses_for(self_));
    }
    stream_->reject();
  }

  void start_relay(const std::string& token) {
    base::require(
        net::is_token(token) && (relay_ || listener_),
        "rank 0 has sent a malformed or premature token; use the same version of tutti on all nodes");
    if (relay_) return;
    net::Credentials of_group = credentials_;
    of_group.token = token;
    relay_.emplace(participant_, std::move(of_group), std::exchange(listener_, {}));
    missing_ =
        "the addresses of the others to reach all ranks; look for a stopped process, or for a firewall that "
        "does not admit TUTTI_PORTS";
  }

  void advance_relay() {
    if (!relay_->advance(poller_)) stream_->send_frame(book_request);
    if (relay_->has_book() && !std::exchange(has_confirmed_, true)) stream_->send_frame(book_confirmation);
  }

  bool hears_rank_0() const { return stream_ && poller_.now() - last_heard_ < 5 * report_interval; }

  std::string awaited() const {
    if (stream_ && !hears_rank_0())
      return fmt::format("rank 0 at {}, which has accepted this rank and then stopped answering",
                         stream_->socket().peer());
    if (!missing_.empty()) return missing_;
    if (stream_)
      return fmt::format("rank 0 at {}, which has accepted this rank, to send the addresses of the others",
                         stream_->socket().peer());
    if (!dial_) return "rank 0 to publish its address in the store; check that it was started";
    if (!other_secret_.empty()) return fmt::format("rank 0, which may be the process at {}", other_secret_);
    if (dial_->is_acknowledged() && !has_guessed_ports_)
      return "rank 0, whose node has accepted the connection, but whose process does not answer";
    return fmt::format("rank 0 ({}); {}", dial_->problem().empty() ? "no answer yet" : dial_->problem(),
                       advice_);
  }

  const Participant& participant_;
  std::function<std::optional<Invitation>()> find_;
  std::string advice_;
  net::Credentials credentials_;
  net::Poller poller_;
  std::string invitation_token_;  ///< token of the invitation that this rank follows; empty if there is none
  Seconds next_lookup_{0};
  Seconds lookup_interval_{0.002};
  std::optional<net::Dial> dial_;
  std::optional<net::Dial> search_;  ///< calls the unlikely addresses
  Seconds search_begins_{0};
  std::unique_ptr<net::Stream> stream_;  ///< the connection to rank 0
  net::Contact self_;
  net::Socket listener_;  ///< this rank's port in the group, until `relay_` takes it
  std::optional<BookRelay> relay_;
  bool has_confirmed_ = false;
  Seconds last_heard_{0};  ///< when rank 0 last sent anything
  std::string missing_;    ///< rank 0's latest report
  bool has_guessed_ports_ = false;
  std::string other_secret_;  ///< describes a listener at a guessed port whose secret differs
};

net::AddressBook alone() {
  return {.rank = 0, .contacts = {net::Contact::of_this_process()}};
}

/// Reads what rank 0 has stored: the token, '+' if it runs on the common host, and its contact.
std::optional<Invitation> read_invitation(const std::string& stored, const std::string& common_host) {
  if (stored.size() <= net::Credentials::token_size + 1) return std::nullopt;
  try {
    const net::Contact host = net::Contact::decode(stored.substr(net::Credentials::token_size + 1));
    const net::Contact self = net::Contact::of_this_process();
    Invitation invitation{host.addresses_for(self), stored.substr(0, net::Credentials::token_size)};
    if (!net::is_token(invitation.token)) return std::nullopt;
    const bool is_on_common_host = stored[net::Credentials::token_size] == '+' && !common_host.empty();
    if (is_on_common_host && host.stack != self.stack)
      invitation.addresses.emplace(invitation.addresses.begin(), common_host, host.port);
    return invitation;
  } catch (const InvalidArgument&) {  // a foreign value, which rank 0 will overwrite
    return std::nullopt;
  }
}

/// Derives the handshake token from the job ID.
std::string token_of(const std::string& job) {
  if (net::is_token(job)) return job;  // a random secret; hashing it would lose entropy
  std::string token;
  for (std::uint64_t i = 0; i < net::Credentials::token_size; ++i)
    token += static_cast<char>('a' + base::hash_string(job, base::mix(i)) % 16);
  return token;
}

net::Credentials credentials_at(const MeetingPoint& point, const base::NetworkOptions& options) {
  using Secrecy = MeetingPoint::Secrecy;
  if (point.secrecy == Secrecy::private_port) return net::Credentials::create(options);
  net::Credentials credentials =
      net::Credentials::create_with_secret(options, point.secrecy == Secrecy::random ? point.job : "");
  if (credentials.key && !point.job.empty())
    credentials.key->name = static_cast<std::uint32_t>(base::hash_string(point.job)) | 1U;
  return credentials;
}

/// Listens on the first free port of a meeting point.
net::Socket listen_at(const std::string& host, const std::vector<std::uint16_t>& ports) {
  std::string problem;
  for (const std::uint16_t port : ports) {
    try {
      return net::Socket::listen({host, port});
    } catch (const SystemError& error) {
      problem = error.what();
    }
  }
  base::fail<SystemError>(
      "rank 0 on {} {}; {}", base::host_name(), problem,
      ports.size() == 1
          ? "if another job uses MASTER_PORT, choose another one, and start rank 0 only once"
          : fmt::format("it has tried the ports {}; TUTTI_PORTS chooses others", fmt::join(ports, ", ")));
}

}  // namespace

net::AddressBook rendezvous_through_store(const Participant& participant, const Rendezvous& store,
                                          const std::string& common_host) {
  if (participant.size == 1) return alone();
  const base::NetworkOptions& options = participant.options;
  net::Credentials credentials = net::Credentials::create(options);
  if (participant.rank != 0)
    return RendezvousClient(
               participant, std::move(credentials),
               [&] { return read_invitation(store.get(invitation_key), common_host); },
               "check that it was started, and that the firewall admits TUTTI_PORTS; TUTTI_INTERFACE selects "
               "its network")
        .run();
  net::Contact self = net::Contact::of_this_process();
  const std::string route = common_host.empty() ? "" : net::outside_address_towards(common_host);
  net::Socket endpoint = self.listen(participant.is_single_host ? "127.0.0.1" : route, options);
  // If the common host is this one, it may know itself only by loopback, but the others know its address.
  const bool is_common_host = net::is_loopback(net::source_address_towards(common_host)) &&
                              options.interface.empty() && options.address.empty();
  store.put(invitation_key, credentials.token + (is_common_host ? '+' : ' ') + self.encode());
  return RendezvousServer(participant, std::move(credentials), std::move(endpoint)).run();
}

net::AddressBook rendezvous_at(const Participant& participant, const MeetingPoint& point) {
  if (participant.size == 1) return alone();
  Invitation invitation{{}, token_of(point.job), point.ports.size() > 1};
  for (const std::uint16_t port : point.ports) {
    invitation.addresses.push_back({point.host, port});
    for (const std::string& host : point.other_hosts) invitation.unlikely_addresses.push_back({host, port});
  }
  const char* const advice =
      invitation.has_guessed_ports
          ? "check that it was started there, and the firewall; MASTER_ADDR names its node, and TUTTI_PORTS "
            "chooses the ports"
          : "check MASTER_ADDR and MASTER_PORT, that rank 0 was started there, and the firewall";
  net::Credentials credentials = credentials_at(point, participant.options);
  if (participant.rank != 0)
    return RendezvousClient(
               participant, std::move(credentials), [&] { return invitation; }, advice)
        .run();
  credentials.token = invitation.token;
  // A name may have another address on other hosts, or none yet. Only a loopback address is certain.
  const bool is_loopback_only =
      net::is_loopback(point.host) ||
      (participant.is_single_host && net::is_loopback(net::source_address_towards(point.host)));
  const std::string own_host = is_loopback_only ? point.host : "*";
  net::Socket endpoint = listen_at(own_host, point.ports);
  const net::Address own{own_host, endpoint.local().port};
  net::AddressBook book = RendezvousServer(participant, std::move(credentials), std::move(endpoint)).run();
  try {
    // A Stream, because forked children must not keep the port from a restart.
    book.rendezvous_port = std::make_unique<net::Stream>(net::Socket::reserve(own, true));
  } catch (const SystemError&) {  // NOLINT(bugprone-empty-catch): a local rank got it from TUTTI_PORTS
  }
  return book;
}

}  // namespace tutti::bootstrap
