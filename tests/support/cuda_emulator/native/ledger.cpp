#include "ledger.h"

#include <algorithm>
#include <map>
#include <mutex>
#include <optional>
#include <set>

namespace emulator::ledger {

namespace {

constexpr int64_t kMiB = 1 << 20;
// Memory used at each end of a channel. The receiver owns the buffers for NCCL's three protocols.
constexpr int64_t kSenderBytes = 2 * kMiB, kReceiverBytes = 10 * kMiB;
constexpr int kRingChannels = 24, kChannelsPerPeer = 32;

struct Device {
  int64_t used = 0;
  std::optional<int64_t> limit;

  bool charge(int64_t bytes) {
    if (limit && used + bytes > *limit) return false;
    used += bytes;
    return true;
  }
};

struct Connections {
  bool has_ring = false;
  std::set<int> send_peers, receive_peers;

  int64_t bytes() const {
    int64_t senders = has_ring * kRingChannels + send_peers.size() * kChannelsPerPeer;
    int64_t receivers = has_ring * kRingChannels + receive_peers.size() * kChannelsPerPeer;
    return senders * kSenderBytes + receivers * kReceiverBytes;
  }
};

struct Account {
  const Communicator* communicator;
  Connections connections;
  int64_t bytes_moved = 0;
};

struct State {
  std::mutex mutex;
  std::map<int, Device> devices;
  std::vector<Account> accounts;  // In creation order.
};
State& state = *new State;  // Never freed, as PyTorch still calls CUDA during static destruction.

// The caller must hold the mutex. Returns null if another thread aborted the communicator, which
// closes its account.
Account* find_account(const Communicator& communicator) {
  auto found = std::ranges::find(state.accounts, &communicator, &Account::communicator);
  return found == state.accounts.end() ? nullptr : &*found;
}

}  // namespace

// ---- Memory -------------------------------------------------------------------------------------

bool charge(int device, int64_t bytes) {
  std::lock_guard lock(state.mutex);
  return state.devices[device].charge(bytes);
}

void refund(int device, int64_t bytes) {
  std::lock_guard lock(state.mutex);
  state.devices[device].used -= bytes;
}

int64_t free_bytes(int device, int64_t capacity) {
  std::lock_guard lock(state.mutex);
  auto [used, limit] = state.devices[device];
  return std::max<int64_t>(limit.value_or(capacity) - used, 0);
}

// ---- Communicators ------------------------------------------------------------------------------

void open(const Communicator& communicator) {
  std::lock_guard lock(state.mutex);
  state.accounts.push_back({&communicator});
}

void close(const Communicator& communicator) {
  std::lock_guard lock(state.mutex);
  Account* account = find_account(communicator);
  if (!account) return;
  state.devices[communicator.device].used -= account->connections.bytes();
  std::erase_if(state.accounts, [&](auto& other) { return other.communicator == &communicator; });
}

bool connect(const Communicator& communicator, const std::vector<Call>& calls) {
  std::lock_guard lock(state.mutex);
  Account* account = find_account(communicator);
  if (!account) return true;
  Connections needed = account->connections;
  for (const Call& call : calls) {
    if (communicator.size == 1 || call.peer == communicator.rank) continue;  // A local copy.
    if (call.kind == Call::kCollective) needed.has_ring = true;
    if (call.kind == Call::kSend) needed.send_peers.insert(call.peer);
    if (call.kind == Call::kReceive) needed.receive_peers.insert(call.peer);
  }
  int64_t added_bytes = needed.bytes() - account->connections.bytes();
  if (!state.devices[communicator.device].charge(added_bytes)) return false;
  account->connections = std::move(needed);
  return true;
}

void count_traffic(const Communicator& communicator, const std::vector<Call>& calls) {
  std::lock_guard lock(state.mutex);
  Account* account = find_account(communicator);
  if (!account || communicator.size == 1) return;
  for (const Call& call : calls) account->bytes_moved += call.bytes_moved;
}

// ---- Functions called from Python ---------------------------------------------------------------

extern "C" void emulator_leave_free(int64_t bytes) {
  std::lock_guard lock(state.mutex);
  Device& device = state.devices[current_device];
  device.limit = device.used + bytes;
}

// Fills in the fields of the Python `Communicator`. Returns 0 if there are no more communicators.
extern "C" int emulator_communicator(int index, int64_t* fields) {
  std::lock_guard lock(state.mutex);
  if (index >= std::ssize(state.accounts)) return 0;
  const auto& [communicator, connections, bytes_moved] = state.accounts[index];
  *fields++ = communicator->size;
  *fields++ = connections.has_ring;
  *fields++ = connections.send_peers.size();
  *fields++ = connections.receive_peers.size();
  *fields++ = connections.bytes();
  *fields++ = bytes_moved;
  return 1;
}

}  // namespace emulator::ledger
