#pragma once

#include <functional>
#include <optional>
#include <span>
#include <utility>

#include "base/log.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/download.hpp"
#include "membership/join_attempt.hpp"

namespace tutti::membership {

/// Manages the Download with which a newcomer gets the global model from the ranks before it interrupts their
/// training. The download continues across changes of generation, and ends when the newcomer has become a
/// rank.
class JoinDownload {
 public:
  /// See Download for `patience`.
  JoinDownload(ControlEndpoint& endpoint, const base::Log& log, Seconds patience)
      : endpoint_(endpoint), log_(log), patience_(patience) {}

  /// Without a receiver, no download ever begins.
  void set_receiver(Download::Receiver receive) { receive_ = std::move(receive); }

  DownloadState state() const;

  /// Starts the download, or replaces the sources that have failed or have left `generation`. Earlier
  /// candidates are preferred.
  void update_sources(const Decision& generation, std::span<const Entry> candidates);
  /// Receives for about `interval`, or for longer on a slow link. Returns false at once if there is no
  /// source.
  bool advance(Seconds interval);
  /// Shows the phase and the progress to `tutti status`.
  void report_activity() const;
  /// Receives the last updates of the model that the sources made in the previous generation, and ends the
  /// download.
  void complete(const Decision& generation, const std::function<void()>& on_progress);

 private:
  void drop_departed_sources(const Decision& generation);

  ControlEndpoint& endpoint_;
  const base::Log& log_;
  const Seconds patience_;
  Download::Receiver receive_;
  std::optional<Download> download_;
};

}  // namespace tutti::membership
