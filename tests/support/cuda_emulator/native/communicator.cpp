#include "communicator.h"

#include <unistd.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <numeric>
#include <thread>

#include "counters.h"
#include "graphs.h"
#include "ledger.h"
#include "reports.h"

namespace emulator {

namespace {

namespace fs = std::filesystem;

bool exists(const std::string& file) { return access(file.c_str(), F_OK) == 0; }

void put(const std::string& file, const std::string& data) {
  std::string draft = file + ".draft";
  std::ofstream(draft) << data;
  std::rename(draft.c_str(), file.c_str());
}

// Compares the two ends of a message as soon as they're posted, so the result doesn't depend on
// whether their kernels ever run. The first end atomically creates a symlink containing its
// description, and the second end removes it. Any symlink left when the job ends is reported.
void match_ends(const std::string& file, const std::string& signature, const std::string& who) {
  std::string link = file + ".unmatched", description = concat(signature, " ", who);
  if (symlink(description.c_str(), link.c_str()) == 0 || errno != EEXIST) return;
  std::string other = fs::read_symlink(link);
  fs::remove(link);
  if (!other.starts_with(signature + " "))
    report(concat("mismatch: ", description, " met ", other));
}

bool overlap(const void* a, size_t a_bytes, const void* b, size_t b_bytes) {
  return a_bytes && b_bytes && uintptr_t(a) < uintptr_t(b) + b_bytes &&
         uintptr_t(b) < uintptr_t(a) + a_bytes;
}

// A collective is in place if its smaller buffer is this rank's slice of the larger one.
bool is_in_place(const Call& call, int rank) {
  auto input = uintptr_t(call.input), output = uintptr_t(call.output);
  if (call.input_bytes < call.output_bytes) return input == output + rank * call.input_bytes;
  if (call.input_bytes > call.output_bytes) return output == input + rank * call.output_bytes;
  return input == output;
}

// The calls in a kernel run concurrently, so an output must not overlap any other buffer.
bool has_aliased_output(const std::vector<Call>& calls, int rank) {
  for (const Call& a : calls) {
    for (const Call& b : calls) {
      bool is_read = overlap(a.output, a.output_bytes, b.input, b.input_bytes);
      bool is_written = overlap(a.output, a.output_bytes, b.output, b.output_bytes);
      if (&a == &b ? is_read && !is_in_place(a, rank) : is_read || is_written) return true;
    }
  }
  return false;
}

bool runs_one_kernel_at_a_time() {
  const char* value = std::getenv("EMULATOR_SERIAL");
  return value && std::string(value) == "1";
}

}  // namespace

std::vector<int> Communicator::all_gather_on_host(const std::string& purpose, int value) {
  std::vector<int> all_ranks(size);
  std::iota(all_ranks.begin(), all_ranks.end(), 0);
  return all_gather_among(all_ranks, purpose, value);
}

void Communicator::wait_for_node(const std::string& purpose) {
  all_gather_among(ranks_on_node, purpose, 0);
}

std::vector<int> Communicator::all_gather_among(const std::vector<int>& peers,
                                                const std::string& purpose, int value) {
  std::vector<std::string> incoming;
  for (int peer : peers) {
    put(post_message(purpose, Call::kSend, peer, purpose), std::to_string(value));
    incoming.push_back(post_message(purpose, Call::kReceive, peer, purpose));
  }
  std::vector<int> values;
  for (const auto& file : incoming) values.push_back(std::stoi(take(file)));
  return values;
}

void Communicator::launch(cudaStream_t stream, const std::vector<Call>& calls) {
  nccl_call_count++;
  connect(calls);
  if (is_capturing(stream)) {
    record_node(stream, [this, calls](cudaStream_t replaying) { launch(replaying, calls); });
    return;
  }
  ledger::count_traffic(*this, calls);
  std::vector<Transfer> transfers;
  std::vector<Access> accesses;
  for (const Call& call : calls) {
    transfers.push_back(post(call));
    accesses.push_back({call.input, call.input_bytes, /*is_write=*/false});
    accesses.push_back({call.output, call.output_bytes, /*is_write=*/true});
  }
  std::string kernel = calls[0].kind == Call::kCollective ? calls[0].signature : "ncclSendRecv";
  if (has_aliased_output(calls, rank)) {
    report(concat("race on device ", device, ": the buffers of ", kernel, " overlap"));
  }
  Operation operation =
      launch_in_background(stream, kernel, accesses, last_launch_, runs_one_kernel_at_a_time());

  std::thread([this, operation, transfers] {
    wait_until_ready(operation);
    try {
      execute(transfers);
    } catch (Aborted) {
      for (const auto& transfer : transfers)
        poison(transfer.call.output, transfer.call.output_bytes);
    }
    complete(operation);
  }).detach();
}

// NCCL connects on first use, blocking the host until the other ranks make the matching call. For
// point-to-point messages, this happens once per peer and direction. For collectives, it happens
// once per algorithm, which NCCL picks based on the hardware and message size. We approximate that
// by treating each kind of collective as a separate algorithm.
void Communicator::connect(const std::vector<Call>& calls) {
  if (!ledger::connect(*this, calls)) throw OutOfMemory();
  std::vector<const Call*> first_messages;
  for (const Call& call : calls) {
    if (call.kind == Call::kCollective) {
      bool is_first = connected_collectives_.insert(call.collective).second;
      if (is_first) all_gather_on_host("ConnectCollectives", 0);
      continue;
    }
    if (connected_peers_.emplace(call.kind, call.peer).second) first_messages.push_back(&call);
  }
  // A batch connects all of its peers together: a rank doesn't confirm any connection until every
  // new peer has replied.
  for (std::string step : {"Connect", "Confirm"}) {
    std::vector<std::string> replies;
    for (const Call* call : first_messages) {
      std::string local = step + "Sender", remote = step + "Receiver";
      if (call->kind == Call::kReceive) std::swap(local, remote);
      put(post_message(local, Call::kSend, call->peer, local), "");
      replies.push_back(post_message(remote, Call::kReceive, call->peer, remote));
    }
    for (const auto& file : replies) take(file);
  }
}

// We emulate a collective by having every rank send its entire input to every rank.
Communicator::Transfer Communicator::post(const Call& call) {
  Transfer transfer{call};
  bool is_collective = call.kind == Call::kCollective;
  std::string channel = is_collective ? "Collective" : "PointToPoint";
  for (int peer = 0; peer < size; peer++) {
    if (!is_collective && peer != call.peer) continue;
    if (call.kind != Call::kReceive) {
      transfer.outgoing.push_back(post_message(channel, Call::kSend, peer, call.signature));
    }
    if (call.kind != Call::kSend) {
      transfer.incoming.push_back(post_message(channel, Call::kReceive, peer, call.signature));
    }
  }
  return transfer;
}

// NCCL's calls within a group progress independently, so start all the sends before receiving
// anything, and accept messages in whichever order they arrive.
void Communicator::execute(const std::vector<Transfer>& transfers) const {
  for (const auto& [call, outgoing, incoming] : transfers) {
    std::string message = call.signature + "\n";
    message.append(static_cast<const char*>(call.input), call.input_bytes);
    for (const auto& file : outgoing) put(file, message);
  }
  std::set<std::string> pending;
  for (const auto& transfer : transfers)
    pending.insert(transfer.incoming.begin(), transfer.incoming.end());
  std::map<std::string, std::string> received;
  wait_until([&] {
    std::erase_if(pending, [&](const std::string& file) {
      if (exists(file)) received[file] = take(file);
      return received.contains(file);
    });
    return pending.empty();
  });
  for (const auto& [call, outgoing, incoming] : transfers) {
    std::string header = call.signature + "\n";
    std::vector<std::string> payloads;
    for (const auto& file : incoming) {
      const std::string& message = received[file];
      if (message.starts_with(header)) payloads.push_back(message.substr(header.size()));
    }
    if (payloads.size() < incoming.size()) {  // match_ends already reported the mismatch.
      poison(call.output, call.output_bytes);
    } else if (call.output_bytes) {
      std::memcpy(call.output, call.combine(payloads).data(), call.output_bytes);
    }
  }
  for (const auto& transfer : transfers) {
    for (const auto& file : transfer.outgoing) wait_until([&] { return !exists(file); });
  }
}

// Returns the file path for the next message that this rank sends to or receives from `peer`.
std::string Communicator::post_message(const std::string& channel, Call::Kind direction, int peer,
                                       const std::string& signature) {
  bool is_send = direction == Call::kSend;
  std::string route = concat(channel, ".", is_send ? rank : peer, ".", is_send ? peer : rank);
  int64_t sequence_number = sequence_numbers_[{route, direction}]++;
  std::string file = shared_path(concat(name, ".", route, ".", sequence_number));
  match_ends(file, signature, concat("on rank ", rank, is_send ? " to " : " from ", "rank ", peer));
  return file;
}

std::string Communicator::take(const std::string& file) const {
  wait_until([&] { return exists(file); });
  std::ostringstream data;
  data << std::ifstream(file).rdbuf();
  unlink(file.c_str());
  return data.str();
}

void Communicator::wait_until(const std::function<bool()>& is_done) const {
  // With dozens of ranks, polling too often would starve the rank we're waiting for of CPU time.
  int longest_sleep = std::max(2000, 16 * size * size);
  for (int microseconds = 50; !is_done();) {
    if (aborted) throw Aborted();
    usleep(microseconds);
    microseconds = std::min(2 * microseconds, longest_sleep);
  }
}

}  // namespace emulator
