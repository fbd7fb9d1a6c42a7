// Models streams as vector clocks, and builds a race detector on top of them.
//
// Kernels run on the launching thread as soon as their dependencies are complete, and NCCL
// operations run on background threads. The detector ignores the order in which they actually run:
// two accesses race unless they're ordered by a stream, an event or a host sync.
#pragma once

#include <driver_types.h>

#include <cstdint>
#include <map>
#include <string>
#include <vector>

namespace emulator {

using StreamId = uintptr_t;
// For each stream, the number of its operations that happen before some point in the program.
using Clock = std::map<StreamId, int64_t>;

struct Dimension {
  int64_t size;
  int64_t stride;  // In bytes.
};

// The memory that an operation reads or writes: `bytes` contiguous bytes, repeated along `dims`.
struct Access {
  const void* data;
  size_t bytes;
  bool is_write;
  std::vector<Dimension> dims = {};
};

// An operation's position in its stream, and everything that must complete before it starts.
struct Operation {
  StreamId stream;
  int64_t tick;
  Clock dependencies;
};

extern thread_local int current_device;
// True while we dry-run PyTorch's host code for a CUDA operator. Its launches then have no effect.
extern thread_local bool dry_run;

// Fills memory with bytes that read as NaN in every floating-point dtype, and as -1 in integers.
void poison(void* data, size_t bytes);

// ---- Operations ---------------------------------------------------------------------------------

// Appends a kernel to a stream, reports any races, and blocks until the caller can execute it.
void launch_kernel(cudaStream_t stream, const std::string& name,
                   const std::vector<Access>& accesses);

// Appends an operation that another thread will execute, and reports any races. The operation also
// depends on `previous`, which is then advanced to include it. If `exclusive` is set, it waits for
// all earlier operations on all streams.
Operation launch_in_background(cudaStream_t stream, const std::string& name,
                               const std::vector<Access>& accesses, Clock& previous,
                               bool exclusive);
void wait_until_ready(const Operation& operation);
void complete(const Operation& operation);

// Call this right after an asynchronous copy to the host. It poisons the destination until the host
// has waited for the copy.
void hide_until_synchronized(cudaStream_t stream, void* data, size_t bytes);
// Call this right after an asynchronous copy to the device. It reports a race if the host modifies
// the source before waiting for the copy.
void watch_until_synchronized(cudaStream_t stream, const void* data, size_t bytes);
// Stops hiding and watching any host memory that the stream's next operation reads or overwrites.
void release_to_stream(cudaStream_t stream, const void* data, size_t bytes);

// Called when the caching allocator hands out a block.
void on_allocation(void* data, size_t bytes);

// ---- Synchronization ----------------------------------------------------------------------------

cudaStream_t create_stream();
bool is_default_stream(cudaStream_t stream);
Clock stream_clock(cudaStream_t stream);
Clock device_clock();
void make_stream_wait(cudaStream_t stream, const Clock& clock);
// Blocks until the operations in the clock are complete, and counts a host sync.
void synchronize(const Clock& clock);
// Returns whether the operations in the clock are complete, as `cudaEventQuery` does.
bool query(const Clock& clock);

}  // namespace emulator
