// Counts the work that this process launches on its devices, across all threads.
#pragma once

#include <atomic>
#include <cstdint>

namespace emulator {

// Kernel launches, cuBLAS calls, copies and memsets. An operator that can't be dry-run counts as
// one launch.
extern std::atomic<int64_t> kernel_count;
// NCCL kernels: one per collective, or one per group of calls on the same communicator.
extern std::atomic<int64_t> nccl_call_count;

}  // namespace emulator
