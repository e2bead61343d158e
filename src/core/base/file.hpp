#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace tutti::base {

/// Receives the next bytes of a file or message.
using ByteWriter = std::function<void(std::span<const std::byte>)>;

/// Replaces a file by one that contains `parts`, one after the other. It is written under a temporary name in
/// the same folder and then renamed, so readers see the complete old or new file. Throws SystemError.
void write_atomically(const std::string& path, const std::vector<std::span<const std::byte>>& parts);
/// Does the same with everything that `contents` passes to its argument. `contents` runs to its end even if
/// the disk is full. Then `start`, which it may have filled in meanwhile, overwrites the first bytes.
void stream_atomically(const std::string& path, const std::function<void(const ByteWriter&)>& contents,
                       std::span<const std::byte> start = {});

/// Returns the contents of a file. The system reads them when they are used, and may drop them again, so a
/// large file needs little memory. Throws InvalidArgument if it cannot be opened, and SystemError if reading
/// fails.
std::shared_ptr<const std::string_view> map_file(const std::string& path);

/// Like std::filesystem::status(). Throws SystemError if the file system fails, since a caller that took the
/// file for missing might replace it. A file that the user may not access counts as missing.
std::filesystem::file_status status_of(const std::filesystem::path& path);

/// Returns the entries of a folder; none if it is missing. Throws SystemError as status_of() does.
std::vector<std::filesystem::directory_entry> list_folder(const std::filesystem::path& folder);

/// Checks that write_atomically() can write this file, and creates missing folders. Throws SystemError if
/// not. Call it before a long computation, so that its result is not lost because of the path.
void require_writable(const std::string& path);

}  // namespace tutti::base
