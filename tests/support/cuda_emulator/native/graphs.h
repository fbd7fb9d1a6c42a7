// CUDA graphs. During capture, work on the captured streams is recorded instead of executed. A
// replay launches that work again with the same addresses. A process can only capture one graph at
// a time.
#pragma once

#include <driver_types.h>

#include <functional>
#include <memory>

namespace emulator {

// Launches a piece of recorded work on the given stream.
using Node = std::function<void(cudaStream_t)>;

// The point in a graph where an event was recorded.
struct CapturedEvent;

bool is_capturing(cudaStream_t stream);
// Appends work to a stream that is being captured.
void record_node(cudaStream_t stream, Node node);
std::shared_ptr<CapturedEvent> record_event(cudaStream_t stream);
// Makes a stream wait for an event. If the stream isn't being captured yet, it joins the capture.
cudaError_t wait_for_event(cudaStream_t stream, const std::shared_ptr<CapturedEvent>& event);

// Returns whether the current capture mode prohibits this thread from allocating or synchronizing.
bool forbids_unsafe_calls();
// Marks the current capture so that it fails when it ends, and returns `error`.
cudaError_t invalidate_capture(cudaError_t error);

// Sets this thread's last error and returns it.
cudaError_t fail(cudaError_t error);

}  // namespace emulator
