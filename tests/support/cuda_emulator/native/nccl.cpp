// NCCL's API, implemented on top of communicator.h.
#include <nccl.h>

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <cstring>
#include <random>
#include <utility>

#include "communicator.h"
#include "ledger.h"
#include "reports.h"

using namespace emulator;

// Communicators are never freed, because an aborted kernel's thread may still be using one.
struct ncclComm : Communicator {
  using Communicator::Communicator;
};

namespace {

using Messages = std::vector<std::string>;

// ---- Data types and reductions ------------------------------------------------------------------

struct BFloat16 {
  uint16_t bits;

  BFloat16(float value) {  // Rounds to nearest, ties to even.
    auto all = std::bit_cast<uint32_t>(value);
    bits = value != value ? 0x7FC0 : (all + 0x7FFF + (all >> 16 & 1)) >> 16;
  }
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

// NCCL compares using fmax, __hmax and similar functions (see device/reduce_kernel.h). Unlike
// torch.maximum, these only return NaN if both operands are NaN.
template <class T>
T apply(ncclRedOp_t op, T a, T b) {
  bool is_nan = a != a;  // std::max and std::min already ignore a NaN in `b`.
  switch (op) {
    case ncclProd:
      return a * b;
    case ncclMax:
      return is_nan ? b : std::max(a, b);
    case ncclMin:
      return is_nan ? b : std::min(a, b);
    default:
      return a + b;
  }
}

// Like NCCL's ring algorithm, this rounds to T after every hop. For an average, floating-point
// terms are scaled before summing, while integers are summed first and then divided.
template <class T>
std::string reduce(const Messages& inputs, ncclRedOp_t op) {
  constexpr bool is_integer = std::is_integral_v<T>;
  T ranks = float(inputs.size());
  auto term = [&](size_t rank, size_t index) {
    T value = reinterpret_cast<const T*>(inputs[rank].data())[index];
    return op == ncclAvg && !is_integer ? T(value / ranks) : value;
  };
  std::string result = inputs[0];
  for (size_t index = 0; index < result.size() / sizeof(T); index++) {
    T total = term(0, index);
    for (size_t rank = 1; rank < inputs.size(); rank++) total = apply(op, total, term(rank, index));
    reinterpret_cast<T*>(result.data())[index] =
        op == ncclAvg && is_integer ? T(total / ranks) : total;
  }
  return result;
}

struct DataType {
  const char* name;
  size_t bytes;
  std::string (*reduce)(const Messages&, ncclRedOp_t);
};

template <class T>
DataType arithmetic(const char* name) {
  return {name, sizeof(T), reduce<T>};
}

DataType data_type(ncclDataType_t type) {
  switch (type) {
    case ncclInt8:
      return arithmetic<int8_t>("int8");
    case ncclUint8:
      return arithmetic<uint8_t>("uint8");
    case ncclInt32:
      return arithmetic<int32_t>("int32");
    case ncclUint32:
      return arithmetic<uint32_t>("uint32");
    case ncclInt64:
      return arithmetic<int64_t>("int64");
    case ncclUint64:
      return arithmetic<uint64_t>("uint64");
    case ncclFloat16:
      return arithmetic<_Float16>("float16");
    case ncclBfloat16:
      return arithmetic<BFloat16>("bfloat16");
    case ncclFloat32:
      return arithmetic<float>("float32");
    case ncclFloat64:
      return arithmetic<double>("float64");
    default:
      return {"float8", 1, nullptr};  // An A100 can transfer float8 values but not reduce them.
  }
}

// ---- Groups of calls ----------------------------------------------------------------------------

struct Launch {
  ncclComm_t comm;
  cudaStream_t stream;
  std::vector<Call> calls;
};

thread_local int group_depth = 0;
thread_local std::vector<Launch> group;
thread_local bool group_has_abort = false;

ncclResult_t enqueue(ncclComm_t comm, cudaStream_t stream, Call call) {
  if (comm->aborted || call.peer >= comm->size) return ncclInvalidArgument;
  ncclGroupStart();
  auto launch = std::ranges::find(group, comm, &Launch::comm);
  if (launch == group.end()) launch = group.insert(launch, {comm, stream});
  launch->calls.push_back(std::move(call));
  return ncclGroupEnd();
}

// Fills in the fields common to all collectives. Both buffers default to `count` elements.
Call collective(const char* name, const void* input, void* output, size_t count,
                ncclDataType_t type, const std::string& arguments = "") {
  size_t bytes = count * data_type(type).bytes;
  return {
      .kind = Call::kCollective,
      .signature = concat(name, "(", count, " x ", data_type(type).name, arguments, ")"),
      .input = input,
      .input_bytes = bytes,
      .output = output,
      .output_bytes = bytes,
      .collective = name,
      .bytes_moved = bytes,
  };
}

ncclResult_t enqueue_collective(ncclComm_t comm, cudaStream_t stream, Call call) {
  bool is_empty = !call.input_bytes && !call.output_bytes;
  return is_empty ? ncclSuccess : enqueue(comm, stream, std::move(call));
}

// Enqueues a reduction whose output is the slice of the result starting at byte `offset`.
ncclResult_t enqueue_reduction(ncclComm_t comm, cudaStream_t stream, Call call, ncclDataType_t type,
                               ncclRedOp_t op, size_t offset = 0) {
  auto reduce = data_type(type).reduce;
  if (!reduce) return ncclInvalidArgument;
  call.combine = [=](const Messages& inputs) { return reduce(inputs, op).substr(offset); };
  return enqueue_collective(comm, stream, std::move(call));
}

constexpr int kMaxDevices = 16;  // Per machine.

// Returns an ID that's unique to this device across all machines. Like the real NCCL, we treat
// processes with different values of NCCL_HOSTID as being on different machines.
int identify(int device) {
  const char* host = std::getenv("NCCL_HOSTID");
  int machine = host ? std::hash<std::string>{}(host) % (INT32_MAX / kMaxDevices) : 0;
  return machine * kMaxDevices + device;
}

ncclResult_t create(ncclComm_t* comm, const std::string& name, int rank, int size, int device) {
  *comm = new ncclComm(name, rank, size, device);
  auto devices = (*comm)->all_gather_on_host("ncclCommInitRank", identify(device));
  bool has_duplicate = std::set(devices.begin(), devices.end()).size() < devices.size();
  if (has_duplicate) return ncclInvalidUsage;
  for (int peer = 0; peer < size; peer++) {
    bool is_on_node = devices[peer] / kMaxDevices == devices[rank] / kMaxDevices;
    if (is_on_node) (*comm)->ranks_on_node.push_back(peer);
  }
  ledger::open(**comm);
  return ncclSuccess;
}

}  // namespace

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() try {
  if (--group_depth > 0) return ncclSuccess;
  for (auto& [comm, stream, calls] : std::exchange(group, {})) comm->launch(stream, calls);
  if (std::exchange(group_has_abort, false)) synchronize(device_clock());
  return ncclSuccess;
} catch (Aborted) {
  return ncclInternalError;
} catch (OutOfMemory) {
  return ncclUnhandledCudaError;
}

// ---- Communicators ------------------------------------------------------------------------------

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  std::random_device random;
  std::snprintf(id->internal, sizeof id->internal, "%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return create(comm, id.internal, rank, size, current_device);
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t*) {
  return ncclCommInitRank(comm, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm,
                           ncclConfig_t*) try {
  auto colors = parent->all_gather_on_host("ncclCommSplit", color);
  auto keys = parent->all_gather_on_host("ncclCommSplit", key);
  std::string name = concat(parent->name, "-", parent->splits++, "-", color);
  *comm = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int rank = 0, size = 0;
  for (int peer = 0; peer < parent->size; peer++) {
    if (colors[peer] != color) continue;
    size++;
    if (std::pair(keys[peer], peer) < std::pair(key, parent->rank)) rank++;
  }
  return create(comm, name, rank, size, parent->device);
} catch (Aborted) {
  return ncclInternalError;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  comm->finalize();
  return ncclSuccess;
}

// Since 2.31, NCCL waits here for the node's other ranks. There's no timeout, and it keeps waiting
// for a rank that has exited or aborted its communicator.
ncclResult_t ncclCommDestroy(ncclComm_t comm) try {
  comm->finalize();
  comm->wait_for_node("ncclCommDestroy");
  ledger::close(*comm);
  return ncclSuccess;
} catch (Aborted) {
  return ncclInternalError;
}

// Aborting stops this communicator's kernels and then frees its memory. Like any cudaFree, that
// waits for all other kernels on the device. In a group, all the aborts come before the wait.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  ncclGroupStart();
  comm->aborted = true;
  ledger::close(*comm);
  group_has_abort = true;
  return ncclGroupEnd();
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) {
  *error = ncclSuccess;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}

// torch 2.16 registers CUDA graph memory. That only saves NCCL a copy, so it can be a no-op here.
ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }

// ---- Point-to-point messages --------------------------------------------------------------------

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = count * data_type(type).bytes;
  Call call{Call::kSend, concat("message(", bytes, " bytes)"), peer};
  call.input = input;
  call.input_bytes = bytes;
  call.bytes_moved = peer == comm->rank ? 0 : bytes;
  return enqueue(comm, stream, call);
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  size_t bytes = count * data_type(type).bytes;
  Call call{Call::kReceive, concat("message(", bytes, " bytes)"), peer};
  call.output = output;
  call.output_bytes = bytes;
  call.combine = [](const Messages& inputs) { return inputs[0]; };
  return enqueue(comm, stream, call);
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  if (comm->aborted) return ncclInvalidArgument;
  ncclGroupStart();
  for (int peer = 0; peer < comm->size; peer++) {
    size_t offset = peer * count * data_type(type).bytes;
    ncclSend(static_cast<const char*>(input) + offset, count, type, peer, comm, stream);
    ncclRecv(static_cast<char*>(output) + offset, count, type, peer, comm, stream);
  }
  return ncclGroupEnd();
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type,
                        int root, ncclComm_t comm, cudaStream_t stream) {
  if (comm->rank != root) return ncclSend(input, count, type, root, comm, stream);
  if (comm->aborted) return ncclInvalidArgument;
  ncclGroupStart();
  for (int peer = 0; peer < comm->size; peer++) {
    void* part = static_cast<char*>(output) + peer * count * data_type(type).bytes;
    if (peer == root && part == input) continue;  // The call is in place.
    if (peer == root) ncclSend(input, count, type, root, comm, stream);
    ncclRecv(part, count, type, peer, comm, stream);
  }
  return ncclGroupEnd();
}

// ---- Collectives --------------------------------------------------------------------------------

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  Call call = collective("ncclAllReduce", input, output, count, type, concat(", op=", op));
  call.bytes_moved = 2 * call.input_bytes * (comm->size - 1) / comm->size;
  return enqueue_reduction(comm, stream, call, type, op);
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  auto arguments = concat(", op=", op, ", root=", root);
  Call call = collective("ncclReduce", input, output, count, type, arguments);
  if (comm->rank != root) call.output_bytes = 0;
  return enqueue_reduction(comm, stream, call, type, op);
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  Call call = collective("ncclReduceScatter", input, output, count, type, concat(", op=", op));
  call.input_bytes *= comm->size;
  call.bytes_moved *= comm->size - 1;
  return enqueue_reduction(comm, stream, call, type, op, comm->rank * call.output_bytes);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  Call call = collective("ncclAllGather", input, output, count, type);
  call.output_bytes *= comm->size;
  call.bytes_moved *= comm->size - 1;
  call.combine = [](const Messages& inputs) {
    std::string all;
    for (const auto& part : inputs) all += part;
    return all;
  };
  return enqueue_collective(comm, stream, call);
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  Call call = collective("ncclBroadcast", input, output, count, type, concat(", root=", root));
  if (comm->rank != root) {
    call.input_bytes = 0;
  } else if (input == output) {
    call.output_bytes = 0;
  }
  call.combine = [root](const Messages& inputs) { return inputs[root]; };
  return enqueue_collective(comm, stream, call);
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
