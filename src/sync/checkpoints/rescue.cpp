#include "checkpoints/rescue.hpp"

#include <array>
#include <cstdlib>
#include <filesystem>

#include "base/options.hpp"
#include "checkpoints/store.hpp"
#include "tutti/error.hpp"

namespace tutti::checkpoints {

std::optional<std::string> rescue_elsewhere(std::string_view name, const State& model,
                                            const base::StreamedArrays& streamed) {
  namespace fs = std::filesystem;
  std::error_code ignored;
  const std::array<fs::path, 3> parents{fs::current_path(ignored), base::environment("HOME").value_or(""),
                                        fs::temp_directory_path(ignored)};
  for (const fs::path& parent : parents) {
    std::string folder = (parent / "tutti-rescued-XXXXXX").string();
    if (parent.empty() || mkdtemp(folder.data()) == nullptr) continue;  // it has the mode 700
    const fs::path file = fs::path(folder) / name;
    try {
      write_durably(file, model, streamed);
      fs::permissions(file, fs::perms::owner_read | fs::perms::owner_write, ignored);
      return file.string();
    } catch (const SystemError&) {
      fs::remove(folder, ignored);
    }
  }
  return {};
}

}  // namespace tutti::checkpoints
