#pragma once

#include <filesystem>
#include <string_view>

namespace tutti::base {

/// Creates a file with mode 600 unless it exists. Of many processes that do so at once, also on NFS, exactly
/// one succeeds, and no reader sees a part of the file. Only the content tells which one has succeeded, since
/// NFS can report a failure for a link that it has made. Throws SystemError.
void create_once(const std::filesystem::path& path, std::string_view content);

}  // namespace tutti::base
