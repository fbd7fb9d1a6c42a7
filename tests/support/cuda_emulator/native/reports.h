// The directory that the processes of a job share, and the reports that they write to it.
#pragma once

#include <sstream>
#include <string>

namespace emulator {

template <class... Parts>
std::string concat(const Parts&... parts) {
  std::ostringstream text;
  (text << ... << parts);
  return text.str();
}

// Returns the path of a file in EMULATOR_DIR. The variable is read on every call, because forked
// ranks set it after the library has been loaded.
std::string shared_path(const std::string& name);

// Records a mistake of the program, which fails the job once it has ended. The program keeps
// running, as it would on a GPU, so it cannot catch the report.
void report(const std::string& text);

}  // namespace emulator
