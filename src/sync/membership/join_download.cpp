#include "membership/join_download.hpp"

#include <string>
#include <tuple>

namespace tutti::membership {

DownloadState JoinDownload::state() const {
  if (!download_) return DownloadState::none;
  return download_->has_sources() && !download_->has_caught_up() ? DownloadState::running
                                                                 : DownloadState::idle;
}

void JoinDownload::update_sources(const Decision& generation, std::span<const Entry> candidates) {
  if (!receive_) return;
  if (!download_)
    download_.emplace(receive_, patience_,
                      [this](const std::string& line) { log_(base::Level::warning, "{}", line); });
  drop_departed_sources(generation);
  for (const Entry& source : candidates) {
    if (!download_->wants_source(source.name)) continue;
    net::Credentials credentials = endpoint_.credentials();
    credentials.token = source.name;
    download_->add_source(endpoint_.addresses_of(source), std::move(credentials));
  }
}

void JoinDownload::drop_departed_sources(const Decision& generation) {
  download_->keep_sources([&](const std::string& name) { return generation.rank_of(name).has_value(); });
}

bool JoinDownload::advance(Seconds interval) {
  if (!download_ || !download_->has_sources()) return false;
  // The caller polls the store between calls, and those polls may share a slow link with the download.
  const bool is_slow = state() == DownloadState::running && download_->seconds_per_byte() > 0;
  download_->advance((is_slow ? 5 : 1) * interval);
  return true;
}

void JoinDownload::report_activity() const {
  const bool is_running = state() == DownloadState::running;
  endpoint_.activity().update([&](Activity& own) {
    own.phase = is_running ? Activity::Phase::downloading : Activity::Phase::joining;
    std::tie(own.transferred_bytes, own.transfer_bytes) =
        is_running ? download_->progress() : std::pair(0.0, 0.0);
  });
}

void JoinDownload::complete(const Decision& generation, const std::function<void()>& on_progress) {
  if (!download_) return;
  drop_departed_sources(generation);
  if (download_->has_caught_up()) download_->complete(on_progress);
  download_.reset();
}

}  // namespace tutti::membership
