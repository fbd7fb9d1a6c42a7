// Tracks each device's memory usage and each communicator's connections and traffic.
//
// Connections don't really allocate anything here. We just charge them what NCCL 2.30 would
// allocate on a single node with eight H100s, regardless of the number of ranks.
#pragma once

#include <cstdint>
#include <vector>

#include "communicator.h"

namespace emulator::ledger {

// ---- Memory -------------------------------------------------------------------------------------

// Returns false without charging anything if that would exceed the limit set by
// `emulator_leave_free`.
bool charge(int device, int64_t bytes);
void refund(int device, int64_t bytes);
// Returns a device's free memory, assuming a total of `capacity` bytes unless a limit was set.
int64_t free_bytes(int device, int64_t capacity);

// ---- Communicators ------------------------------------------------------------------------------

void open(const Communicator& communicator);
// Refunds the connections' memory. This may be called twice, once on abort and once on destroy.
void close(const Communicator& communicator);
// Charges for any new connections that these calls need, and returns whether they all fit in
// memory.
bool connect(const Communicator& communicator, const std::vector<Call>& calls);
void count_traffic(const Communicator& communicator, const std::vector<Call>& calls);

}  // namespace emulator::ledger
