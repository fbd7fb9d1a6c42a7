#include "graphs.h"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <mutex>
#include <thread>
#include <utility>

#include "streams.h"

using namespace emulator;

struct emulator::CapturedEvent {
  unsigned long long capture_id;
  Clock in_capture;  // For each captured stream, how many of its nodes come before the event.
  Clock in_replay;
};

namespace {

struct Graph {
  cudaStream_t origin;  // The stream on which the capture began.
  std::vector<std::pair<cudaStream_t, Node>> nodes;
  // Each captured stream is replayed on a separate stream, so that races within the graph are
  // detected.
  std::map<cudaStream_t, cudaStream_t> replay_streams;
};

// A graph and each of its executable instances hold one of these, so they share ownership.
using GraphHandle = std::shared_ptr<Graph>;

struct Capture {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  GraphHandle* graph;
  std::map<cudaStream_t, Clock> clocks = {};  // One entry for each stream being captured.
  bool is_invalidated = false;
};

std::recursive_mutex mutex;
Capture* capture = nullptr;
unsigned long long capture_count = 0;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

void append(cudaStream_t stream, Node node) {
  (*capture->graph)->nodes.emplace_back(stream, std::move(node));
}

// Returns whether the origin stream has waited for all work on every stream in the capture.
bool is_joined() {
  Clock& at_origin = capture->clocks[(*capture->graph)->origin];
  return std::ranges::all_of(capture->clocks, [&](auto& entry) {
    auto id = StreamId(entry.first);
    return at_origin[id] == entry.second[id];
  });
}

}  // namespace

// ---- Recording ----------------------------------------------------------------------------------

bool emulator::is_capturing(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return capture && capture->clocks.contains(stream);
}

void emulator::record_node(cudaStream_t stream, Node node) {
  std::lock_guard lock(mutex);
  capture->clocks[stream][StreamId(stream)]++;
  append(stream, std::move(node));
}

std::shared_ptr<CapturedEvent> emulator::record_event(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  auto event = std::make_shared<CapturedEvent>();
  event->capture_id = capture->id;
  event->in_capture = capture->clocks[stream];
  append(stream, [event](cudaStream_t replaying) { event->in_replay = stream_clock(replaying); });
  return event;
}

cudaError_t emulator::wait_for_event(cudaStream_t stream,
                                     const std::shared_ptr<CapturedEvent>& event) {
  std::lock_guard lock(mutex);
  if (!capture || capture->id != event->capture_id) return fail(cudaErrorInvalidValue);
  if (is_default_stream(stream)) return invalidate_capture(cudaErrorStreamCaptureImplicit);
  Clock& clock = capture->clocks[stream];
  for (auto [id, tick] : event->in_capture) clock[id] = std::max(clock[id], tick);
  append(stream,
         [event](cudaStream_t replaying) { make_stream_wait(replaying, event->in_replay); });
  return cudaSuccess;
}

bool emulator::forbids_unsafe_calls() {
  std::lock_guard lock(mutex);
  if (!capture || thread_mode == cudaStreamCaptureModeRelaxed) return false;
  if (capture->thread == std::this_thread::get_id()) {
    return capture->mode != cudaStreamCaptureModeRelaxed;
  }
  return capture->mode == cudaStreamCaptureModeGlobal && thread_mode == cudaStreamCaptureModeGlobal;
}

cudaError_t emulator::invalidate_capture(cudaError_t error) {
  std::lock_guard lock(mutex);
  if (capture) capture->is_invalidated = true;
  return fail(error);
}

extern "C" {

// ---- Captures -----------------------------------------------------------------------------------

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  std::lock_guard lock(mutex);
  if (capture || is_default_stream(stream)) return fail(cudaErrorStreamCaptureUnsupported);
  auto graph = new GraphHandle(new Graph{.origin = stream});
  capture = new Capture{++capture_count, mode, std::this_thread::get_id(), graph};
  capture->clocks[stream] = {};
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  std::lock_guard lock(mutex);
  *graph = nullptr;
  if (!is_capturing(stream)) return fail(cudaErrorIllegalState);
  bool has_joined = is_joined();
  std::unique_ptr<Capture> ended(std::exchange(capture, nullptr));
  if (ended->is_invalidated) return fail(cudaErrorStreamCaptureInvalidated);
  if (!has_joined) return fail(cudaErrorStreamCaptureUnjoined);
  for (auto& [captured, _] : ended->clocks) {
    (*ended->graph)->replay_streams[captured] = create_stream();
  }
  *graph = reinterpret_cast<cudaGraph_t>(ended->graph);
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t* dependency_count) {
  std::lock_guard lock(mutex);
  *status = cudaStreamCaptureStatusNone;
  if (!is_capturing(stream)) return cudaSuccess;
  *status =
      capture->is_invalidated ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
  if (id) *id = capture->id;
  if (graph) *graph = reinterpret_cast<cudaGraph_t>(capture->graph);
  if (dependency_count) *dependency_count = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, thread_mode);
  return cudaSuccess;
}

// ---- Graphs -------------------------------------------------------------------------------------

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  if (nodes) return fail(cudaErrorNotSupported);
  *count = (*reinterpret_cast<GraphHandle*>(graph))->nodes.size();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph,
                                 unsigned long long) {
  auto copy = new GraphHandle(*reinterpret_cast<GraphHandle*>(graph));
  *executable = reinterpret_cast<cudaGraphExec_t>(copy);
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long flags) {
  return cudaGraphInstantiate(executable, graph, flags);
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  if (is_capturing(stream)) return invalidate_capture(cudaErrorStreamCaptureUnsupported);
  Graph& graph = **reinterpret_cast<GraphHandle*>(executable);
  cudaStream_t origin = graph.replay_streams.at(graph.origin);
  make_stream_wait(origin, stream_clock(stream));
  for (auto& [captured, node] : graph.nodes) node(graph.replay_streams.at(captured));
  make_stream_wait(stream, stream_clock(origin));
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  delete reinterpret_cast<GraphHandle*>(graph);
  return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
  delete reinterpret_cast<GraphHandle*>(executable);
  return cudaSuccess;
}

}  // extern "C"
