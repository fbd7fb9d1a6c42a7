// Stubs for functions whose arguments don't matter. We don't include their headers, so the same
// definition works for any signature. In all of these libraries, 0 means success.
#include "counters.h"
#include "reports.h"

#define SUCCEEDS(name) \
  extern "C" int name() { return 0; }

// ---- Kernel setup, which has no effect in a dry run ---------------------------------------------

SUCCEEDS(__cudaGetKernel)
SUCCEEDS(cudaFuncSetAttribute)
SUCCEEDS(cudaKernelSetAttributeForDevice)
SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)

// ---- Objects tied to a graph's lifetime, which we never free ------------------------------------

SUCCEEDS(cudaGraphRetainUserObject)
SUCCEEDS(cudaUserObjectCreate)
SUCCEEDS(cudaUserObjectRelease)

// ---- Driver functions that PyTorch needs in order to load its function table --------------------

SUCCEEDS(cuCtxSetCurrent)
SUCCEEDS(cuDeviceGet)
SUCCEEDS(cuDevicePrimaryCtxRetain)
SUCCEEDS(cuFuncGetAttribute)
SUCCEEDS(cuFuncSetAttribute)
SUCCEEDS(cuFuncSetCacheConfig)
SUCCEEDS(cuGetErrorString)
SUCCEEDS(cuLaunchCooperativeKernel)
SUCCEEDS(cuLinkAddData_v2)
SUCCEEDS(cuLinkComplete)
SUCCEEDS(cuLinkCreate_v2)
SUCCEEDS(cuModuleLoad)
SUCCEEDS(cuModuleLoadDataEx)
SUCCEEDS(cuModuleUnload)
SUCCEEDS(cuOccupancyMaxActiveBlocksPerMultiprocessor)
SUCCEEDS(cuPointerGetAttribute)
SUCCEEDS(cuTensorMapEncodeTiled)

// ---- NVML functions that PyTorch needs in order to report an out-of-memory error ----------------

SUCCEEDS(nvmlDeviceGetHandleByPciBusId_v2)
SUCCEEDS(nvmlDeviceGetNvLinkRemoteDeviceType)
SUCCEEDS(nvmlDeviceGetNvLinkRemotePciInfo_v2)
SUCCEEDS(nvmlSystemGetCudaDriverVersion_v2)

extern "C" int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) {
  *count = 0;
  return 0;
}

// ---- cuBLAS (the actual results come from the CPU kernels) --------------------------------------

extern "C" int cublasCreate_v2(void** handle) {
  *handle = handle;  // Any non-null pointer will do.
  return 0;
}

extern "C" int cublasLtCreate(void** handle) { return cublasCreate_v2(handle); }

extern "C" int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int,
                                              void*, int* algorithms_found) {
  *algorithms_found = 1;
  return 0;
}

SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasGetMathMode)
SUCCEEDS(cublasGetPointerMode_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)

#define LAUNCHES(name)        \
  extern "C" int name() {     \
    emulator::kernel_count++; \
    return 0;                 \
  }

LAUNCHES(cublasDdot_v2)
LAUNCHES(cublasDotEx)
LAUNCHES(cublasGemmEx)
LAUNCHES(cublasGemmStridedBatchedEx)
LAUNCHES(cublasLtMatmul)
LAUNCHES(cublasSdot_v2)
LAUNCHES(cublasSgemmEx)

#define MATRIX_PRODUCTS(dtype)     \
  LAUNCHES(cublas##dtype##gemm_v2) \
  LAUNCHES(cublas##dtype##gemv_v2) \
  LAUNCHES(cublas##dtype##gemmStridedBatched)

MATRIX_PRODUCTS(S)
MATRIX_PRODUCTS(D)
MATRIX_PRODUCTS(C)
MATRIX_PRODUCTS(Z)

// ---- cuDNN functions that PyTorch calls before it dispatches an RNN -----------------------------

SUCCEEDS(cudnnCreate)
SUCCEEDS(cudnnCreateDropoutDescriptor)
SUCCEEDS(cudnnCreateRNNDescriptor)
SUCCEEDS(cudnnCreateTensorDescriptor)
SUCCEEDS(cudnnSetDropoutDescriptor)
SUCCEEDS(cudnnSetRNNDescriptor_v8)
SUCCEEDS(cudnnSetStream)
SUCCEEDS(cudnnSetTensorNdDescriptor)

// PyTorch checks whether the weights are already in one buffer of this size. They never are.
extern "C" int cudnnGetRNNWeightSpaceSize(void*, void*, unsigned long* bytes) {
  *bytes = 1ul << 40;
  return 0;
}

// ---- CUPTI is disabled, so the profiler only records host activity -----------------------------

// The real library relies on undocumented driver features. Without them, version 13.0 returns an
// error, but 13.2 overflows the stack because cuptiGetResultString() calls itself.
#define NOT_INITIALIZED(name) \
  extern "C" int name() { return 15; /* CUPTI_ERROR_NOT_INITIALIZED */ }

extern "C" int cuptiGetResultString(int, const char** text) {
  *text = "CUPTI is not emulated";
  return 0;
}

NOT_INITIALIZED(cuptiActivityDisable)
NOT_INITIALIZED(cuptiActivityEnable)
NOT_INITIALIZED(cuptiActivityEnableCudaEventDeviceTimestamps)
NOT_INITIALIZED(cuptiActivityEnableDriverApi)
NOT_INITIALIZED(cuptiActivityEnableRuntimeApi)
NOT_INITIALIZED(cuptiActivityFlushAll)
NOT_INITIALIZED(cuptiActivityGetNextRecord)
NOT_INITIALIZED(cuptiActivityGetNumDroppedRecords)
NOT_INITIALIZED(cuptiActivityPopExternalCorrelationId)
NOT_INITIALIZED(cuptiActivityPushExternalCorrelationId)
NOT_INITIALIZED(cuptiActivityRegisterCallbacks)
NOT_INITIALIZED(cuptiActivityRegisterTimestampCallback)
NOT_INITIALIZED(cuptiActivitySetAttribute)
NOT_INITIALIZED(cuptiEnableCallback)
NOT_INITIALIZED(cuptiEnableDomain)
NOT_INITIALIZED(cuptiFinalize)
NOT_INITIALIZED(cuptiGetCallbackName)
NOT_INITIALIZED(cuptiGetVersion)
NOT_INITIALIZED(cuptiSubscribe)
NOT_INITIALIZED(cuptiUnsubscribe)

// ---- NCCL features that are not emulated --------------------------------------------------------

// The real functions would crash on an emulated communicator.
#define UNSUPPORTED(name)                                       \
  extern "C" int name() {                                       \
    emulator::report("unsupported: " #name " is not emulated"); \
    return 5; /* ncclInvalidUsage */                            \
  }

UNSUPPORTED(ncclAllGatherConfig)
UNSUPPORTED(ncclAllReduceConfig)
UNSUPPORTED(ncclAlltoAllConfig)
UNSUPPORTED(ncclBroadcastConfig)
UNSUPPORTED(ncclCommGetUniqueId)
UNSUPPORTED(ncclCommGrow)
UNSUPPORTED(ncclCommInitAll)
UNSUPPORTED(ncclCommInitRankScalable)
UNSUPPORTED(ncclCommRevoke)
UNSUPPORTED(ncclCommShrink)
UNSUPPORTED(ncclCommSuspend)
UNSUPPORTED(ncclCommWindowRegister)
UNSUPPORTED(ncclGatherConfig)
UNSUPPORTED(ncclRedOpCreatePreMulSum)
UNSUPPORTED(ncclReduceConfig)
UNSUPPORTED(ncclReduceScatterConfig)
