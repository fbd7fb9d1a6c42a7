// The parts of the CUDA runtime, the driver and NVML that PyTorch calls. Device memory is really
// just host memory. Any runtime function not defined here goes to the real library, which fails
// because there's no driver.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <optional>
#include <string_view>
#include <utility>

#include "counters.h"
#include "graphs.h"
#include "ledger.h"
#include "reports.h"
#include "streams.h"

using namespace emulator;

struct CUevent_st {
  // The work that comes before the event: either launched operations or captured graph nodes.
  struct Point {
    Clock clock;
    std::shared_ptr<CapturedEvent> captured;
  };

  void record(Point point) {
    std::lock_guard lock(mutex_);
    point_ = std::move(point);
  }
  Point point() {
    std::lock_guard lock(mutex_);
    return point_;
  }

 private:
  std::mutex mutex_;
  Point point_;
};

namespace {

// The emulated machine has five A100s, which is enough for the world sizes that most tests use.
constexpr int kDeviceCount = 5;
constexpr size_t kMemoryBytes = size_t(40) << 30;
constexpr int kMultiprocessors = 108;
constexpr int kWarpSize = 32;
constexpr int kThreadsPerBlock = 1024, kThreadsPerMultiprocessor = 2048;
constexpr int kMaxGridSizeYZ = 65535;
constexpr int kSharedMemory = 48 << 10, kSharedMemoryOptIn = 163 << 10;

constexpr int kPinned = -1;          // The device number used for pinned host memory.
constexpr uintptr_t kAnyHandle = 1;  // For handles that PyTorch only checks for null.

struct Block {
  size_t bytes;
  int device;
};

std::mutex blocks_mutex;
auto& blocks = *new std::map<const char*, Block>;
std::atomic<unsigned> devices_with_context;
std::atomic<pid_t> initializing_process;
thread_local cudaError_t last_error;
thread_local dim3 next_grid, next_block;

// Stores the result of a call that cannot fail.
template <class T, class Value>
cudaError_t give(T* result, Value value) {
  *result = T(value);
  return cudaSuccess;
}

// We only emulate how many devices CUDA_VISIBLE_DEVICES lists, and not which ones.
int count_listed_devices() {
  const char* value = std::getenv("CUDA_VISIBLE_DEVICES");
  if (!value) return kDeviceCount;
  std::string_view list(value);
  if (list.empty() || list.starts_with('-')) return 0;
  return std::min<int>(std::ranges::count(list, ',') + 1, kDeviceCount);
}

int visible_devices() {
  static const int count = count_listed_devices();  // The real driver also only checks once.
  return count;
}

// Returns e.g. 80 for an A100 and 90 for an H100. PyTorch chooses its attention kernels by this.
int compute_capability() {
  const char* value = std::getenv("EMULATOR_CAPABILITY");
  return value ? std::atoi(value) : 80;
}

// CUDA can't be used in a forked child if the parent already initialized the driver.
cudaError_t initialize() {
  if (!visible_devices()) return fail(cudaErrorNoDevice);
  if (!initializing_process) initializing_process = getpid();
  return initializing_process == getpid() ? cudaSuccess : fail(cudaErrorInitializationError);
}

cudaError_t create_context() {
  devices_with_context |= 1u << current_device;
  return initialize();
}

cudaError_t allocate(void** data, size_t bytes, int device) {
  if (forbids_unsafe_calls()) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  bytes = std::max<size_t>(bytes, 1);
  if (!ledger::charge(device, bytes)) return fail(cudaErrorMemoryAllocation);
  *data = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (*data == MAP_FAILED) {
    ledger::refund(device, bytes);
    return fail(cudaErrorMemoryAllocation);
  }
  std::lock_guard lock(blocks_mutex);
  blocks[static_cast<char*>(*data)] = {bytes, device};
  return create_context();
}

// Returns the device that an address belongs to, `kPinned`, or nullopt for pageable memory.
std::optional<int> device_of(const void* pointer) {
  auto address = static_cast<const char*>(pointer);
  std::lock_guard lock(blocks_mutex);
  auto next = blocks.upper_bound(address);
  if (next == blocks.begin()) return std::nullopt;
  auto [start, block] = *std::prev(next);
  return address < start + block.bytes ? std::optional(block.device) : std::nullopt;
}

// We can only emulate kernels launched by ATen operators, since those have a CPU implementation.
cudaError_t skip_launch() {
  kernel_count++;
  if (dry_run) return cudaSuccess;
  report("unsupported: a kernel was launched outside of an ATen operator");
  return fail(cudaErrorNotSupported);
}

cudaError_t skip_launch(dim3 grid, dim3 block) {
  size_t threads = size_t(block.x) * block.y * block.z;
  bool valid_block = threads > 0 && threads <= kThreadsPerBlock;
  bool valid_grid = grid.x && grid.y && grid.z && std::max(grid.y, grid.z) <= kMaxGridSizeYZ;
  return valid_block && valid_grid ? skip_launch() : fail(cudaErrorInvalidConfiguration);
}

// Rejects pageable memory, because CUDA would access it on every replay, possibly long after
// PyTorch has freed it.
cudaError_t record_copy(void* destination, const void* source, size_t bytes, cudaMemcpyKind kind,
                        cudaStream_t stream) {
  if (!device_of(destination) || !device_of(source)) {
    return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  }
  record_node(stream, [=](cudaStream_t replaying) {
    cudaMemcpyAsync(destination, source, bytes, kind, replaying);
  });
  return cudaSuccess;
}

}  // namespace

cudaError_t emulator::fail(cudaError_t error) {
  last_error = error;
  return error;
}

extern "C" {

// ---- Devices ------------------------------------------------------------------------------------

cudaError_t cudaGetDeviceCount(int* count) {
  *count = visible_devices();
  return initialize();
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return initialize();
}

cudaError_t cudaSetDevice(int device) {
  if (!visible_devices()) return fail(cudaErrorNoDevice);
  if (device < 0 || device >= visible_devices()) return fail(cudaErrorInvalidDevice);
  current_device = device;
  return create_context();
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  std::strcpy(properties->name, "Emulated GPU");
  properties->uuid.bytes[0] = properties->pciBusID = device;
  properties->major = compute_capability() / 10;
  properties->minor = compute_capability() % 10;
  properties->totalGlobalMem = kMemoryBytes;
  properties->l2CacheSize = 40 << 20;
  properties->multiProcessorCount = kMultiprocessors;
  properties->warpSize = kWarpSize;
  properties->maxBlocksPerMultiProcessor = 32;
  properties->maxThreadsPerBlock = kThreadsPerBlock;
  properties->maxThreadsPerMultiProcessor = kThreadsPerMultiprocessor;
  properties->maxThreadsDim[0] = properties->maxThreadsDim[1] = kThreadsPerBlock;
  properties->maxThreadsDim[2] = 64;
  properties->maxGridSize[0] = INT32_MAX;
  properties->maxGridSize[1] = properties->maxGridSize[2] = kMaxGridSizeYZ;
  properties->regsPerBlock = properties->regsPerMultiprocessor = 65536;
  properties->sharedMemPerBlock = kSharedMemory;
  properties->sharedMemPerBlockOptin = properties->sharedMemPerMultiprocessor = kSharedMemoryOptIn;
  return initialize();
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  static const std::map<cudaDeviceAttr, int> attributes{
      {cudaDevAttrComputeCapabilityMajor, compute_capability() / 10},
      {cudaDevAttrComputeCapabilityMinor, compute_capability() % 10},
      {cudaDevAttrMultiProcessorCount, kMultiprocessors},
      {cudaDevAttrMaxGridDimX, INT32_MAX},
      {cudaDevAttrWarpSize, kWarpSize},
      {cudaDevAttrMaxThreadsPerBlock, kThreadsPerBlock},
      {cudaDevAttrMaxThreadsPerMultiProcessor, kThreadsPerMultiprocessor},
      {cudaDevAttrMaxSharedMemoryPerBlock, kSharedMemory},
      {cudaDevAttrMaxSharedMemoryPerBlockOptin, kSharedMemoryOptIn},
      {cudaDevAttrMaxSharedMemoryPerMultiprocessor, kSharedMemoryOptIn},
  };
  return give(value, attributes.contains(attribute) ? attributes.at(attribute) : 0);
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) { return give(can_access, 0); }
cudaError_t cudaDriverGetVersion(int* version) { return give(version, CUDART_VERSION); }
cudaError_t cudaRuntimeGetVersion(int* version) { return give(version, CUDART_VERSION); }
cudaError_t cudaPeekAtLastError() { return last_error; }
cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

// ---- Memory -------------------------------------------------------------------------------------

cudaError_t cudaMalloc(void** data, size_t bytes) { return allocate(data, bytes, current_device); }

cudaError_t cudaHostAlloc(void** data, size_t bytes, unsigned) {
  return allocate(data, bytes, kPinned);
}

cudaError_t cudaFree(void* data) {
  if (!data) return create_context();
  if (forbids_unsafe_calls()) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  synchronize(device_clock());
  std::lock_guard lock(blocks_mutex);
  auto block = blocks.extract(static_cast<char*>(data));
  if (!block) return fail(cudaErrorInvalidValue);
  munmap(data, block.mapped().bytes);
  ledger::refund(block.mapped().device, block.mapped().bytes);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* data) { return cudaFree(data); }

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *free = ledger::free_bytes(current_device, kMemoryBytes);
  *total = kMemoryBytes;
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  *attributes = {};
  if (auto device = device_of(pointer)) {
    attributes->device = *device;
    attributes->type = device == kPinned ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* destination, const void* source, size_t bytes,
                            cudaMemcpyKind kind, cudaStream_t stream) {
  kernel_count++;
  bool to_host = kind == cudaMemcpyDeviceToHost, from_host = kind == cudaMemcpyHostToDevice;
  if (dry_run) {
    if (to_host) std::memset(destination, 0, bytes);  // The source hasn't been computed yet.
    return cudaSuccess;
  }
  if (is_capturing(stream)) return record_copy(destination, source, bytes, kind, stream);
  std::vector<Access> accesses;
  if (!to_host) accesses.push_back({destination, bytes, /*is_write=*/true});
  if (!from_host) accesses.push_back({source, bytes, /*is_write=*/false});
  launch_kernel(stream, "memcpy", accesses);
  if (to_host || from_host) release_to_stream(stream, to_host ? destination : source, bytes);
  std::memmove(destination, source, bytes);
  if (to_host && device_of(destination) == kPinned) {
    hide_until_synchronized(stream, destination, bytes);
  } else if (to_host) {
    synchronize(stream_clock(stream));  // A copy to pageable memory always blocks the host.
  } else if (from_host && device_of(source) == kPinned) {
    watch_until_synchronized(stream, source, bytes);
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyPeerAsync(void* destination, int, const void* source, int, size_t bytes,
                                cudaStream_t stream) {
  return cudaMemcpyAsync(destination, source, bytes, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemsetAsync(void* data, int value, size_t bytes, cudaStream_t stream) {
  kernel_count++;
  if (dry_run) return cudaSuccess;
  if (is_capturing(stream)) {
    record_node(stream,
                [=](cudaStream_t replaying) { cudaMemsetAsync(data, value, bytes, replaying); });
    return cudaSuccess;
  }
  launch_kernel(stream, "memset", {{data, bytes, /*is_write=*/true}});
  std::memset(data, value, bytes);
  return cudaSuccess;
}

// ---- Streams ------------------------------------------------------------------------------------

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  *stream = create_stream();
  return create_context();
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return give(priority, 0); }

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  auto [clock, captured] = event->point();
  if (captured) return wait_for_event(stream, captured);
  if (is_capturing(stream) && !clock.empty()) {
    return invalidate_capture(cudaErrorStreamCaptureIsolation);
  }
  make_stream_wait(stream, clock);
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  if (is_capturing(stream)) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  return query(stream_clock(stream)) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  if (is_capturing(stream) || forbids_unsafe_calls()) {
    return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  }
  synchronize(stream_clock(stream));
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  if (forbids_unsafe_calls()) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  synchronize(device_clock());
  return create_context();
}

// ---- Events -------------------------------------------------------------------------------------

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = new CUevent_st;
  return create_context();
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  if (is_capturing(stream)) {
    event->record({.captured = record_event(stream)});
  } else {
    event->record({.clock = stream_clock(stream)});
  }
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  auto [clock, captured] = event->point();
  if (captured) return invalidate_capture(cudaErrorCapturedEvent);
  return query(clock) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  auto [clock, captured] = event->point();
  if (captured) return invalidate_capture(cudaErrorCapturedEvent);
  if (forbids_unsafe_calls()) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  synchronize(clock);
  return cudaSuccess;
}

// Time isn't emulated. Return a positive value, because callers divide by it.
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) {
  return give(milliseconds, 1);
}

// ---- Kernels ------------------------------------------------------------------------------------

cudaError_t cudaLaunchKernel(const void*, dim3 grid, dim3 block, void**, size_t, cudaStream_t) {
  return skip_launch(grid, block);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void*, void**) {
  return skip_launch(config->gridDim, config->blockDim);
}

// nvcc translates `kernel<<<grid, block>>>()` into calls to these three functions.
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t, cudaStream_t) {
  next_grid = grid;
  next_block = block;
  return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t*, void*) {
  *grid = next_grid;
  *block = next_block;
  return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3 grid, dim3 block, void**, size_t, cudaStream_t) {
  return skip_launch(grid, block);
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  attributes->sharedSizeBytes = 0;
  attributes->numRegs = 32;
  attributes->maxThreadsPerBlock = kThreadsPerBlock;
  attributes->ptxVersion = attributes->binaryVersion = compute_capability();
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* count, const void*, int,
                                                                   size_t, unsigned) {
  return give(count, kThreadsPerMultiprocessor / kThreadsPerBlock);
}

// ---- The driver and NVML ------------------------------------------------------------------------

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  // PyTorch looks up all driver functions up front and fails if any is missing, even one that it
  // never calls.
  CUresult (*unsupported)() = [] { return CUDA_ERROR_NOT_SUPPORTED; };
  void* found = dlsym(RTLD_DEFAULT, name);
  *function = found ? found : reinterpret_cast<void*>(unsupported);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

#if CUDART_VERSION < 13000
cudaError_t cudaGetDriverEntryPoint(const char* name, void** function, unsigned long long flags,
                                    cudaDriverEntryPointQueryResult* status) {
  return cudaGetDriverEntryPointByVersion(name, function, CUDART_VERSION, flags, status);
}
#endif

CUresult cuInit(unsigned) { return CUresult(initialize()); }
CUresult cuDriverGetVersion(int* version) { return CUresult(give(version, CUDA_VERSION)); }
CUresult cuCtxGetCurrent(CUcontext* context) { return CUresult(give(context, kAnyHandle)); }

// NVRTC, which compiles kernels such as complex `neg`, calls this to get the driver's cache.
CUresult cuGetExportTable(const void**, const CUuuid*) { return CUDA_ERROR_NOT_SUPPORTED; }

CUresult cuModuleLoadData(CUmodule* module, const void*) {
  return CUresult(give(module, kAnyHandle));
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule, const char*) {
  return CUresult(give(function, kAnyHandle));
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute, CUdevice) {
  return CUresult(give(value, 0));
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned*, int* is_active) {
  return CUresult(give(is_active, devices_with_context >> device & 1));
}

CUresult cuLaunchKernel(CUfunction, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned,
                        unsigned, CUstream, void**, void**) {
  return CUresult(skip_launch());
}

int nvmlDeviceGetCount_v2(unsigned* count) { return give(count, kDeviceCount); }

}  // extern "C"
