#include "streams.h"

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <mutex>

#include "reports.h"

namespace emulator {

thread_local int current_device = 0;
thread_local bool dry_run = false;

namespace {

using Lock = std::unique_lock<std::mutex>;
using Time = std::chrono::steady_clock;

// Handles below this value mean the default stream, whose ID is its device index.
constexpr StreamId kFirstCreatedStream = 128;
// When queries are trusted, an operation appears to keep running for this long after its launch.
constexpr auto kQueryLag = std::chrono::seconds(1);

// The smallest address range that covers an access.
struct Range {
  uintptr_t begin, end;

  Range(const void* data, size_t bytes) : begin(uintptr_t(data)), end(begin + bytes) {}
  explicit Range(const Access& access) : Range(access.data, access.bytes) {
    for (auto [size, stride] : access.dims) end += (size - 1) * stride;
  }
  bool intersects(const Range& other) const { return begin < other.end && other.begin < end; }
};

struct PastAccess {
  Access access;
  Range range;
  int64_t tick;
  std::string name;
};

struct Stream {
  Clock clock;
  // The accesses that a later operation may race with, oldest first.
  std::deque<PastAccess> history;
  // Launch times of the operations that the host hasn't waited for yet, by tick.
  std::map<int64_t, Time::time_point> launch_times;
  // The memory used by background operations that are still running, by tick.
  std::map<int64_t, std::vector<Range>> running;
};

// An asynchronous copy to or from pinned memory that the host has not waited for.
struct PinnedCopy {
  StreamId stream;
  int64_t tick;
  void* host_memory;
  std::string data;
  bool to_host;
};

struct State {
  std::mutex mutex;
  std::condition_variable completed;
  std::map<StreamId, Stream> streams;
  StreamId next_stream = kFirstCreatedStream;
  Clock synchronized;  // What the host has waited for. Later operations are ordered after this.
  Clock queried;       // What queries have reported as complete. This depends on timing.
  bool trusts_queries = false;
  int64_t host_syncs = 0;
  std::vector<PinnedCopy> pinned_copies;
};
State& state = *new State;  // Never freed, as PyTorch still calls CUDA during static destruction.

StreamId id_of(cudaStream_t stream) {
  return StreamId(stream) < kFirstCreatedStream ? current_device : StreamId(stream);
}

int64_t tick_of(const Clock& clock, StreamId stream) {
  auto found = clock.find(stream);
  return found == clock.end() ? 0 : found->second;
}

void merge(Clock& into, const Clock& from) {
  for (auto [stream, tick] : from) into[stream] = std::max(into[stream], tick);
}

// The functions in this namespace expect the caller to hold the mutex.

Clock all_streams() {
  Clock clock;
  for (auto& [id, stream] : state.streams) merge(clock, stream.clock);
  return clock;
}

bool is_complete(const Clock& clock) {
  return std::ranges::all_of(clock, [](auto entry) {
    auto& running = state.streams[entry.first].running;
    return running.empty() || running.begin()->first > entry.second;
  });
}

// ---- Race detection -----------------------------------------------------------------------------

// Returns the sorted start addresses of the contiguous pieces of an access.
std::vector<uintptr_t> pieces(const Access& access) {
  std::vector<uintptr_t> starts{uintptr_t(access.data)};
  for (auto [size, stride] : access.dims) {
    size_t count = starts.size();
    for (size_t i = 0; i < count; i++) {
      for (int64_t k = 1; k < size && stride; k++) starts.push_back(starts[i] + k * stride);
    }
  }
  std::ranges::sort(starts);
  return starts;
}

// Compares the individual pieces, because overlapping ranges don't imply a race (e.g. two columns
// of a matrix).
bool share_memory(const Access& a, const Access& b) {
  auto starts_of_b = pieces(b);
  return std::ranges::any_of(pieces(a), [&](uintptr_t start) {
    auto candidate = std::ranges::upper_bound(starts_of_b, start - b.bytes);
    return candidate != starts_of_b.end() && *candidate < start + a.bytes;
  });
}

std::string describe(const PastAccess& past, StreamId stream) {
  auto where = stream < kFirstCreatedStream ? "the default stream" : concat("stream ", stream);
  return concat(past.name, past.access.is_write ? " writes" : " reads", " on ", where);
}

void report_races(const Operation& operation, const PastAccess& current) {
  for (auto& [id, stream] : state.streams) {
    if (id == operation.stream) continue;
    int64_t ordered = tick_of(operation.dependencies, id);
    for (auto past = stream.history.rbegin(); past != stream.history.rend(); ++past) {
      if (past->tick <= ordered) break;
      bool conflicts = current.access.is_write || past->access.is_write;
      if (conflicts && current.range.intersects(past->range) &&
          share_memory(current.access, past->access)) {
        report(concat("race on device ", current_device, ": ", describe(current, operation.stream),
                      " what ", describe(*past, id)));
        break;
      }
    }
  }
}

Operation append(StreamId id, const std::string& name, const std::vector<Access>& accesses) {
  Stream& stream = state.streams[id];
  merge(stream.clock, state.synchronized);
  Operation operation{id, tick_of(stream.clock, id) + 1, stream.clock};
  stream.clock[id] = operation.tick;
  stream.launch_times[operation.tick] = Time::now();
  for (const Access& access : accesses) {
    if (!access.bytes) continue;
    stream.history.push_back({access, Range(access), operation.tick, name});
    report_races(operation, stream.history.back());
  }
  return operation;
}

// ---- Completion as seen by the host -------------------------------------------------------------

template <class Predicate>
void finish_copies(const Clock& clock, Predicate is_needed) {
  std::erase_if(state.pinned_copies, [&](const PinnedCopy& copy) {
    if (copy.tick > tick_of(clock, copy.stream) || !is_needed(copy)) return false;
    if (copy.to_host) {
      std::memcpy(copy.host_memory, copy.data.data(), copy.data.size());
    } else if (std::memcmp(copy.host_memory, copy.data.data(), copy.data.size()) != 0) {
      report("race: the host writes to pinned memory that a copy to the device still reads");
    }
    return true;
  });
}

void start_copy(cudaStream_t stream, void* host_memory, size_t bytes, bool to_host) {
  StreamId id = id_of(stream);
  std::string data(static_cast<char*>(host_memory), bytes);
  state.pinned_copies.push_back(
      {id, tick_of(state.streams[id].clock, id), host_memory, data, to_host});
}

void release_to_host(const Clock& clock) {
  finish_copies(clock, [](const PinnedCopy&) { return true; });
}

void order_later_operations_after(const Clock& clock) {
  merge(state.synchronized, clock);
  for (auto [id, tick] : clock) {
    auto& [_, history, launch_times, running] = state.streams[id];
    while (!history.empty() && history.front().tick <= tick) history.pop_front();
    launch_times.erase(launch_times.begin(), launch_times.upper_bound(tick));
  }
}

bool was_launched_recently(const Clock& clock) {
  return std::ranges::any_of(clock, [](auto entry) {
    auto& launch_times = state.streams[entry.first].launch_times;
    auto launch = launch_times.find(entry.second);
    return launch != launch_times.end() && Time::now() < launch->second + kQueryLag;
  });
}

}  // namespace

void poison(void* data, size_t bytes) { std::memset(data, 0xFF, bytes); }

// ---- Operations ---------------------------------------------------------------------------------

void launch_kernel(cudaStream_t stream, const std::string& name,
                   const std::vector<Access>& accesses) {
  Lock lock(state.mutex);
  Operation operation = append(id_of(stream), name, accesses);
  state.completed.wait(lock, [&] { return is_complete(operation.dependencies); });
}

Operation launch_in_background(cudaStream_t handle, const std::string& name,
                               const std::vector<Access>& accesses, Clock& previous,
                               bool exclusive) {
  Lock lock(state.mutex);
  Clock earlier = all_streams();
  Stream& stream = state.streams[id_of(handle)];
  merge(stream.clock, previous);
  Operation operation = append(id_of(handle), name, accesses);
  previous = stream.clock;
  auto& ranges = stream.running[operation.tick];
  for (const Access& access : accesses) ranges.emplace_back(access);
  // Don't update the stream's clock. This ordering is incidental and must not hide a race.
  if (exclusive) merge(operation.dependencies, earlier);
  return operation;
}

void wait_until_ready(const Operation& operation) {
  Lock lock(state.mutex);
  state.completed.wait(lock, [&] { return is_complete(operation.dependencies); });
}

void complete(const Operation& operation) {
  Lock lock(state.mutex);
  state.streams[operation.stream].running.erase(operation.tick);
  state.completed.notify_all();
}

void hide_until_synchronized(cudaStream_t stream, void* data, size_t bytes) {
  Lock lock(state.mutex);
  start_copy(stream, data, bytes, /*to_host=*/true);
  poison(data, bytes);
}

void watch_until_synchronized(cudaStream_t stream, const void* data, size_t bytes) {
  Lock lock(state.mutex);
  start_copy(stream, const_cast<void*>(data), bytes, /*to_host=*/false);
}

void release_to_stream(cudaStream_t stream, const void* data, size_t bytes) {
  Lock lock(state.mutex);
  finish_copies(state.streams[id_of(stream)].clock, [&](const PinnedCopy& copy) {
    return Range(copy.host_memory, copy.data.size()).intersects(Range(data, bytes));
  });
}

void on_allocation(void* data, size_t bytes) {
  Lock lock(state.mutex);
  Range block(data, bytes);
  bool is_in_use = false;
  for (auto& [id, stream] : state.streams) {
    // After `record_stream`, the allocator reuses a block once a query shows that its event is
    // complete.
    int64_t seen = tick_of(state.queried, id);
    auto unseen = std::ranges::upper_bound(stream.history, seen, {}, &PastAccess::tick);
    auto in_block = [&](const PastAccess& past) { return past.range.intersects(block); };
    stream.history.erase(std::remove_if(stream.history.begin(), unseen, in_block), unseen);

    for (auto& [tick, ranges] : stream.running) {
      is_in_use |= std::ranges::any_of(ranges, [&](Range r) { return r.intersects(block); });
    }
  }
  // It's legal to reuse a block that NCCL is still reading, as long as the next kernel to use it is
  // ordered after NCCL. Don't poison it in that case.
  if (!is_in_use) poison(data, bytes);
}

// ---- Synchronization ----------------------------------------------------------------------------

cudaStream_t create_stream() {
  Lock lock(state.mutex);
  state.next_stream += 2;  // PyTorch uses the lowest bit to tell its stream IDs from handles.
  return cudaStream_t(state.next_stream);
}

bool is_default_stream(cudaStream_t stream) { return StreamId(stream) < kFirstCreatedStream; }

Clock stream_clock(cudaStream_t stream) {
  Lock lock(state.mutex);
  return state.streams[id_of(stream)].clock;
}

Clock device_clock() {
  Lock lock(state.mutex);
  return all_streams();
}

void make_stream_wait(cudaStream_t stream, const Clock& clock) {
  Lock lock(state.mutex);
  merge(state.streams[id_of(stream)].clock, clock);
}

void synchronize(const Clock& clock) {
  Lock lock(state.mutex);
  // A blocking copy synchronizes twice in a row, which counts as one sync.
  state.host_syncs += std::ranges::any_of(
      clock, [](auto entry) { return entry.second > tick_of(state.synchronized, entry.first); });
  state.completed.wait(lock, [&] { return is_complete(clock); });
  order_later_operations_after(clock);
  release_to_host(clock);
}

// In real CUDA, a successful query orders all later work after the queried work. But NCCL's
// watchdog queries constantly, so with that rule, races would come and go depending on timing. By
// default, a successful query therefore only makes it safe to reuse memory and to read a copy on
// the host.
bool query(const Clock& clock) {
  Lock lock(state.mutex);
  if (!is_complete(clock)) return false;
  if (state.trusts_queries) {
    if (was_launched_recently(clock)) return false;
    order_later_operations_after(clock);
  }
  merge(state.queried, clock);
  release_to_host(clock);
  return true;
}

}  // namespace emulator

// ---- Functions called from Python ---------------------------------------------------------------

// Makes a successful query order later work, as in real CUDA. To still catch races, we make the
// device look slow: an operation isn't reported as complete until `kQueryLag` after its launch.
extern "C" void emulator_trust_queries() {
  emulator::Lock lock(emulator::state.mutex);
  emulator::state.trusts_queries = true;
}

extern "C" int emulator_host_syncs() {
  emulator::Lock lock(emulator::state.mutex);
  return emulator::state.host_syncs;
}
