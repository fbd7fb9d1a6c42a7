#include "reports.h"

#include <fstream>

namespace emulator {

std::string shared_path(const std::string& name) {
  const char* directory = std::getenv("EMULATOR_DIR");
  if (!directory) {
    std::fputs("emulator: EMULATOR_DIR is not set; pass it on to child processes\n", stderr);
    std::abort();
  }
  return concat(directory, "/", name);
}

void report(const std::string& text) {
  // Use a single write so that lines from different processes don't interleave.
  std::ofstream(shared_path("reports"), std::ios::app) << text + "\n";
}

}  // namespace emulator
