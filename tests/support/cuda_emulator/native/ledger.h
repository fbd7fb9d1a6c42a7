// Counts the memory of each device, and the connections and the traffic of each communicator.
//
// A connection allocates nothing here. It is only charged what NCCL 2.30 would allocate for it
// inside one node of eight H100s, whatever the number of ranks.
#pragma once

#include <cstdint>
#include <vector>

#include "communicator.h"

namespace emulator::ledger {

// ---- Memory -------------------------------------------------------------------------------------

// Returns false, and charges nothing, if `emulator_leave_free` has left too little memory.
bool charge(int device, int64_t bytes);
void refund(int device, int64_t bytes);
// Returns the free memory of a device that has `capacity` bytes unless it has been limited.
int64_t free_bytes(int device, int64_t capacity);

// ---- Communicators ------------------------------------------------------------------------------

void open(const Communicator& communicator);
// Refunds the connections. A communicator may be closed twice, by an abort and by its destruction.
void close(const Communicator& communicator);
// Charges the connections that the calls are the first to use, and returns whether they all fit.
bool connect(const Communicator& communicator, const std::vector<Call>& calls);
void count_traffic(const Communicator& communicator, const std::vector<Call>& calls);

}  // namespace emulator::ledger
