#include "transport/meeting.hpp"

#include <algorithm>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"

namespace tutti::transport {
namespace {

/// The first byte of each message from rank 0. The other ranks send only their contacts.
enum class Announcement : char {
  missing = 'm',  ///< followed by the missing ranks in words
  listen = 'l',   ///< followed by the argument for Contact::listen()
  refusal = 'r',  ///< followed by the reason
  timeout = 't',  ///< followed by the missing ranks in words
  roster = 'g',   ///< followed by the token, and a line for each contact
};

constexpr std::size_t max_contact_bytes = 2048;
constexpr Seconds meeting_keep_alive{2};
constexpr const char* invitation_key = "rank 0";

void announce(Stream& stream, Announcement kind, std::string_view content) {
  stream.send_frame(std::string(1, static_cast<char>(kind)).append(content));
}

/// Whether a connection of a meeting should be given up. That does no harm, since a rank can come again, and
/// so the limit is short: a host that has vanished may already have a successor with the same name.
bool has_vanished(const Stream& stream, Poller& poller) {
  constexpr Seconds limit{6};
  poller.wake_at(poller.now() + meeting_keep_alive);
  return stream.socket().stalled_for() > limit;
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

/// Keeps the time limit of a meeting, and logs for whom a rank waits, less and less often.
class Patience {
 public:
  Patience(const Participant& participant, Seconds now) : participant_(participant), began_(now) {}

  bool is_over(const Poller& poller) const { return poller.now() >= began_ + participant_.timeout; }

  /// Waits for the next event. Throws TimeoutError at the time limit.
  void wait(Poller& poller, const std::function<std::string()>& awaited) {
    const Seconds waited = poller.now() - began_;
    if (is_over(poller))
      base::fail<TimeoutError>("rank {} of {} on {} has waited for {:g} s in vain for {}", participant_.rank,
                               participant_.size, base::host_name(), participant_.timeout.count(), awaited());
    if (waited >= next_warning_) {
      participant_.log(base::Level::warning, "has waited for {:.0f} of at most {:g} s for {}", waited.count(),
                       participant_.timeout.count(), awaited());
      next_warning_ = 4 * waited;
    }
    poller.wake_at(began_ + std::min(next_warning_, participant_.timeout));
    poller.wait();
  }

 private:
  const Participant& participant_;
  Seconds began_;
  Seconds next_warning_{5};
};

/// The part of rank 0 in a meeting.
class MeetingHost {
 public:
  MeetingHost(const Participant& participant, Credentials credentials, base::Socket meeting_point)
      : participant_(participant),
        credentials_(std::move(credentials)),
        listener_(std::in_place, std::move(meeting_point), credentials_, participant.log),
        guests_(static_cast<std::size_t>(participant.size)) {}

  Roster run() {
    Patience patience(participant_, poller_.now());
    while (true) {
      for (Caller& caller : listener_->advance(poller_)) admit(std::move(caller));
      for (Guest& guest : guests_) read(guest);
      const bool are_all_present =
          std::all_of(guests_.begin() + 1, guests_.end(), std::mem_fn(&Guest::is_present));
      if (are_all_present && let_all_listen()) return conclude(patience);
      tell_missing(patience.is_over(poller_));
      for (const Guest& guest : guests_) {
        if (guest.stream) guest.stream->watch(poller_);
      }
      patience.wait(poller_, [this] { return missing(); });
    }
  }

 private:
  struct Guest {
    std::unique_ptr<Stream> stream = {};  ///< null while the rank is absent
    std::optional<Contact> contact = {};
    std::optional<std::string> assigned_host = {};  ///< where rank 0 has told it to listen
    std::size_t open_assignments = 0;               ///< those that it has not answered
    std::string told_missing = {};
    Seconds next_report{0};

    bool is_present() const { return contact.has_value(); }

    bool listens() const { return contact && contact->port != 0 && open_assignments == 0; }
  };

  void admit(Caller caller) {
    const Greeting& greeting = caller.greeting;
    if (greeting.purpose != Purpose::meeting) return;
    listener_->welcome(*caller.stream);
    caller.stream->socket().keep_alive(meeting_keep_alive, meeting_keep_alive);
    const std::string address = caller.stream->socket().peer();
    if (greeting.size != participant_.size || greeting.from <= 0 || greeting.from >= participant_.size) {
      const std::string reason = fmt::format(
          "the process at {} comes as rank {} of {}, but rank 0 ({}) expects {} ranks; give all the same "
          "WORLD_SIZE, and each job its own MASTER_PORT",
          address, greeting.from, greeting.size, self_.location, participant_.size);
      participant_.log.once(base::Level::warning, "{}", reason);
      return announce(*caller.stream, Announcement::refusal, reason);
    }
    Guest& guest = guests_[static_cast<std::size_t>(greeting.from)];
    // The newer process wins, since the older one may be on a host that has vanished without a word.
    if (guest.stream)
      announce(*guest.stream, Announcement::refusal,
               fmt::format("another process, at {}, has come as rank {} too; give each process its own RANK",
                           address, greeting.from));
    // Most meetings end before the first report, which spares the messages.
    guest = {.stream = std::move(caller.stream), .next_report = poller_.now() + Seconds(0.25)};
  }

  void read(Guest& guest) {
    if (!guest.stream ||
        (poller_.is_quiet(guest.stream->socket().descriptor()) && !guest.stream->has_input()))
      return;
    guest.stream->flush();
    try {
      while (const auto frame = guest.stream->take_frame(max_contact_bytes)) {
        base::require(!guest.contact || guest.open_assignments > 0, "a contact that nobody has asked for");
        if (guest.contact) --guest.open_assignments;
        guest.contact = Contact::decode(*frame);
      }
    } catch (const InvalidArgument&) {
      guest.stream->reject();
    }
    if (guest.stream->end() != Stream::End::none) guest = {};
  }

  /// Returns the address on which the processes of this host listen; see Contact::listen().
  std::string own_host() const {
    std::string host = "127.0.0.1";
    for (const Guest& guest : guests_) {
      if (!guest.contact || guest.contact->stack == self_.stack) continue;
      host = guest.stream->socket().local().host;
      if (!is_loopback(host)) return host;
      host = "";  // it has come through a tunnel
    }
    return host;
  }

  /// Tells the guests that have no address yet where to listen. Returns whether all do.
  bool let_all_listen() {
    const std::string host_here = own_host();
    for (Guest& guest : std::span(guests_).subspan(1)) {
      const std::string host = guest.contact->stack == self_.stack ? host_here : "";
      const bool needs_address =
          guest.assigned_host ? *guest.assigned_host != host : guest.contact->port == 0;
      if (!needs_address) continue;
      guest.assigned_host = host;
      ++guest.open_assignments;
      announce(*guest.stream, Announcement::listen, host);
    }
    return std::all_of(guests_.begin() + 1, guests_.end(), std::mem_fn(&Guest::listens));
  }

  std::string missing() const {
    std::vector<Rank> absent;
    std::vector<Rank> mute;
    for (Rank rank = 1; rank < participant_.size; ++rank) {
      const Guest& guest = guests_[static_cast<std::size_t>(rank)];
      if (!guest.stream) absent.push_back(rank);
      if (guest.stream && (!guest.contact || guest.open_assignments > 0)) mute.push_back(rank);
    }
    if (absent.empty()) return list_ranks(mute) + ", which came and then stopped answering";
    return fmt::format("{} to join; check that {} started, and can reach rank 0 ({})", list_ranks(absent),
                       absent.size() == 1 ? "it was" : "they were", self_.location);
  }

  void tell_missing(bool gives_up) {
    std::string text;
    for (Guest& guest : guests_) {
      if (guest.stream && poller_.now() >= guest.next_report && has_vanished(*guest.stream, poller_))
        guest = {};
      if (!guest.stream) continue;
      if (gives_up || poller_.now() >= guest.next_report) {
        if (text.empty()) text = missing();
        if (gives_up || text != guest.told_missing)
          announce(*guest.stream, gives_up ? Announcement::timeout : Announcement::missing, text);
        guest.told_missing = text;
        guest.next_report = poller_.now() + Seconds(2);
      }
      poller_.wake_at(guest.next_report);
    }
  }

  Roster conclude(Patience& patience) {
    listener_.reset();
    Roster roster{.rank = 0, .contacts = {}, .credentials = credentials_};
    roster.credentials.token = make_token();
    roster.listener = self_.listen(own_host(), participant_.options);
    guests_.front().contact = self_;
    std::string table = roster.credentials.token;
    for (const Guest& guest : guests_) {
      roster.contacts.push_back(*guest.contact);
      table += guest.contact->encode() + '\n';
    }
    for (Guest& guest : std::span(guests_).subspan(1)) announce(*guest.stream, Announcement::roster, table);
    while (true) {
      std::vector<Rank> slow;
      for (Rank rank = 1; rank < participant_.size; ++rank) {
        std::unique_ptr<Stream>& stream = guests_[static_cast<std::size_t>(rank)].stream;
        if (stream && (stream->flush() || stream->is_broken())) stream.reset();
        if (!stream) continue;
        poller_.watch(stream->socket().descriptor(), POLLOUT);
        slow.push_back(rank);
      }
      if (slow.empty()) return roster;
      patience.wait(poller_, [&] { return list_ranks(slow) + " to take the addresses of the others"; });
    }
  }

  const Participant& participant_;
  Credentials credentials_;
  std::optional<Listener> listener_;
  Contact self_ = Contact::of_this_process();
  std::vector<Guest> guests_;  ///< by rank; the first one is not used before the end
  Poller poller_;
};

/// Where rank 0 waits, and the token that it expects.
struct Invitation {
  std::vector<base::Address> addresses;
  std::string token;
};

/// The part of all other ranks in a meeting.
class MeetingGuest {
 public:
  /// `find` returns the newest invitation, or nothing if there is none yet. `advice` says what to check if
  /// rank 0 cannot be reached.
  MeetingGuest(const Participant& participant, std::function<std::optional<Invitation>()> find,
               std::string advice)
      : participant_(participant),
        find_(std::move(find)),
        advice_(std::move(advice)),
        credentials_(Credentials::create(participant.options)) {}

  Roster run() {
    Patience patience(participant_, poller_.now());
    while (true) {
      if (poller_.now() >= next_lookup_) look_up();
      if (dial_) call();
      if (stream_) {
        stream_->flush();
        const std::size_t max_roster_bytes =
            2 * max_contact_bytes * static_cast<std::size_t>(participant_.size);
        while (const auto frame = stream_->take_frame(max_roster_bytes)) {
          if (auto roster = follow(*frame)) return std::move(*roster);
        }
        // Rank 0 has ended, and may be started again.
        if (stream_->end() != Stream::End::none || has_vanished(*stream_, poller_)) forget_invitation();
      }
      if (stream_) stream_->watch(poller_);
      poller_.wake_at(next_lookup_);
      patience.wait(poller_, [this] { return awaited(); });
    }
  }

 private:
  /// Time between two lookups while nothing shows that the invitation is stale.
  static constexpr Seconds pause_while_promising{2};

  /// Reads the invitation. This goes on while a rank is connected, because the process at the other end may
  /// be a rank 0 of an earlier attempt that is frozen or cut off.
  void look_up() {
    const std::optional<Invitation> found = find_();
    const bool is_new = found && found->token != invited_by_;
    if (is_new) {
      forget_invitation();
      invited_by_ = credentials_.token = found->token;
      dial_.emplace(found->addresses, credentials_,
                    Greeting{.from = participant_.rank, .size = participant_.size});
    }
    // A store serves all ranks, so it is asked less often as the wait goes on.
    pause_ = std::min(pause_ * 1.25, Seconds(1));
    next_lookup_ = base::SteadyClock().now() + (is_new || stream_ ? pause_while_promising : pause_);
  }

  void forget_invitation() {
    invited_by_.clear();
    dial_.reset();
    stream_.reset();
    missing_.clear();
    next_lookup_ = poller_.now() + pause_;
  }

  void call() {
    stream_ = dial_->advance(poller_);
    if (dial_->failure() == Dial::Failure::credentials)
      base::fail<InvalidArgument>("rank {} on {} cannot join rank 0 at {}", participant_.rank,
                                  base::host_name(), dial_->problem());
    if (dial_->failures() > 0) next_lookup_ = std::min(next_lookup_, poller_.now() + pause_);
    if (!stream_) return;
    dial_.reset();
    stream_->socket().keep_alive(meeting_keep_alive, meeting_keep_alive);
    next_lookup_ = poller_.now() + pause_while_promising;
    listener_ = {};
    self_ = Contact::of_this_process();
    const std::string host = stream_->socket().local().host;
    const bool is_beside_rank_0 = is_loopback(host) || host == stream_->socket().remote().host;
    if (!is_beside_rank_0) listener_ = self_.listen(host, participant_.options);
    stream_->send_frame(self_.encode());
  }

  /// Acts on a message of rank 0. Returns the roster if it is that.
  std::optional<Roster> follow(const std::string& frame) {
    const auto kind = static_cast<Announcement>(frame.empty() ? '\0' : frame.front());
    const std::string content = frame.substr(frame.empty() ? 0 : 1);
    switch (kind) {
      case Announcement::missing: missing_ = content; return std::nullopt;
      case Announcement::listen:
        listener_ = {};
        listener_ = self_.listen(content, participant_.options);
        stream_->send_frame(self_.encode());
        return std::nullopt;
      case Announcement::refusal:
        base::fail<InvalidArgument>("rank 0 has refused rank {} ({}): {}", participant_.rank, self_.location,
                                    content);
      case Announcement::timeout: base::fail<TimeoutError>("rank 0 has waited in vain for {}", content);
      case Announcement::roster: return read_roster(content);
    }
    stream_->reject();
    return std::nullopt;
  }

  Roster read_roster(const std::string& table) {
    Roster roster{.rank = participant_.rank,
                  .contacts = {},
                  .credentials = credentials_,
                  .listener = std::move(listener_)};
    roster.credentials.token = table.substr(0, Credentials::token_size);
    for (std::size_t begin = Credentials::token_size; begin < table.size();) {
      const std::size_t end = std::min(table.find('\n', begin), table.size());
      roster.contacts.push_back(Contact::decode(table.substr(begin, end - begin)));
      begin = end + 1;
    }
    base::require(std::ssize(roster.contacts) == participant_.size && roster.listener,
                  "rank 0 has sent {} addresses for {} ranks; use the same version of tutti on all hosts",
                  roster.contacts.size(), participant_.size);
    return roster;
  }

  std::string awaited() const {
    if (!missing_.empty()) return missing_;
    if (stream_)
      return fmt::format("rank 0 at {}, which has let it in, to name the others", stream_->socket().peer());
    if (!dial_) return "rank 0 to publish its address in the store; check that it was started";
    if (dial_->is_acknowledged())
      return "rank 0, whose host has accepted the connection, but whose process does not answer";
    return fmt::format("rank 0 ({}); {}", dial_->problem().empty() ? "no answer yet" : dial_->problem(),
                       advice_);
  }

  const Participant& participant_;
  std::function<std::optional<Invitation>()> find_;
  std::string advice_;
  Credentials credentials_;
  Poller poller_;
  std::string invited_by_;  ///< token of the invitation that this rank follows; empty if there is none
  Seconds next_lookup_{0};
  Seconds pause_{0.002};  ///< between two lookups
  std::optional<Dial> dial_;
  std::unique_ptr<Stream> stream_;  ///< the connection to rank 0
  Contact self_;
  base::Socket listener_;
  std::string missing_;  ///< as rank 0 has told last
};

Roster alone() {
  return {.rank = 0, .contacts = {Contact::of_this_process()}};
}

/// Reads what rank 0 has stored: the token, '+' if it runs on the common host, and its contact.
std::optional<Invitation> read_invitation(const std::string& stored, const std::string& common_host) {
  if (stored.size() <= Credentials::token_size + 1) return std::nullopt;
  try {
    const Contact host = Contact::decode(stored.substr(Credentials::token_size + 1));
    const Contact self = Contact::of_this_process();
    Invitation invitation{host.addresses_for(self), stored.substr(0, Credentials::token_size)};
    if (stored[Credentials::token_size] == '+' && !common_host.empty() && host.stack != self.stack)
      invitation.addresses.emplace(invitation.addresses.begin(), common_host, host.port);
    return invitation;
  } catch (const InvalidArgument&) {  // what an earlier version has left in the store
    return std::nullopt;
  }
}

}  // namespace

Roster meet_through_store(const Participant& participant, const Rendezvous& store,
                          const std::string& common_host) {
  if (participant.size == 1) return alone();
  if (participant.rank != 0)
    return MeetingGuest(
               participant, [&] { return read_invitation(store.get(invitation_key), common_host); },
               "check that it was started, and that the firewall admits TUTTI_PORTS; TUTTI_INTERFACE selects "
               "its network")
        .run();
  const base::NetworkOptions& options = participant.options;
  Credentials credentials = Credentials::create(options);
  Contact self = Contact::of_this_process();
  const std::string route = common_host.empty() ? "" : outside_address_towards(common_host);
  base::Socket meeting_point = self.listen(participant.is_single_host ? "127.0.0.1" : route, options);
  // If the common host is this one, it may know itself only by loopback, but the others know its address.
  const bool is_common_host = is_loopback(base::source_address_towards(common_host)) &&
                              options.interface.empty() && options.address.empty();
  store.put(invitation_key, credentials.token + (is_common_host ? '+' : ' ') + self.encode());
  return MeetingHost(participant, std::move(credentials), std::move(meeting_point)).run();
}

Roster meet_at(const Participant& participant, const base::Address& address, const std::string& token) {
  if (participant.size == 1) return alone();
  std::string padded = token;
  padded.resize(Credentials::token_size, '-');
  if (participant.rank != 0)
    return MeetingGuest(
               participant,
               [&] {
                 return Invitation{{address}, padded};
               },
               "check MASTER_ADDR and MASTER_PORT, that rank 0 was started there, and the firewall")
        .run();
  Credentials credentials = Credentials::create(participant.options);
  credentials.token = padded;
  // A name may have another address on other hosts, or none yet. Only a loopback address is certain.
  const bool stays_here =
      is_loopback(address.host) ||
      (participant.is_single_host && is_loopback(base::source_address_towards(address.host)));
  const base::Address own{stays_here ? address.host : "*", address.port};
  base::Socket meeting_point;
  try {
    meeting_point = base::Socket::listen(own);
  } catch (const SystemError& error) {
    base::fail<SystemError>(
        "rank 0 on {} {}; if another job uses MASTER_PORT, choose another one, and start rank 0 only once",
        base::host_name(), error.what());
  }
  Roster roster = MeetingHost(participant, std::move(credentials), std::move(meeting_point)).run();
  try {
    // A Stream, because forked children must not keep the port from a restart.
    roster.meeting_port = std::make_unique<Stream>(base::Socket::reserve(own, true));
  } catch (
      const SystemError&) {  // NOLINT(bugprone-empty-catch): TUTTI_PORTS has given it to a rank of this host
  }
  return roster;
}

}  // namespace tutti::transport
