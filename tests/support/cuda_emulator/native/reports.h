// The directory shared by a job's processes, and the reports they write to it.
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

// Returns the path of a file in EMULATOR_DIR. We read the variable on every call, because forked
// ranks set it after the library is loaded.
std::string shared_path(const std::string& name);

// Records a bug in the program, which makes the job fail once it finishes. As on a real GPU, the
// program keeps running, so there's no exception that it could catch and ignore.
void report(const std::string& text);

}  // namespace emulator
