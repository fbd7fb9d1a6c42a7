// An NCCL communicator that passes messages as files in the job's directory.
//
// The k-th send between two ranks is matched with the k-th receive, and only completes once the
// receiver has removed the file. As with NVLink, a rank doesn't notice if its peer dies.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <vector>

#include "streams.h"

namespace emulator {

// Thrown when waiting on a communicator that has been aborted.
struct Aborted {};
// Thrown when a launch needs new connections that don't fit in device memory.
struct OutOfMemory {};

// A single call to a collective, ncclSend or ncclRecv.
struct Call {
  enum Kind { kCollective, kSend, kReceive };
  // Computes the output from the senders' messages, which are given in rank order.
  using Combine = std::function<std::string(const std::vector<std::string>&)>;

  Kind kind;
  std::string signature;  // Everything that both ends must agree on.
  int peer = -1;
  const void* input = nullptr;
  size_t input_bytes = 0;
  void* output = nullptr;
  size_t output_bytes = 0;
  Combine combine = nullptr;
  std::string collective = "";  // The collective's name, without its arguments.
  size_t bytes_moved = 0;       // Bytes this rank would send using NCCL's ring algorithms.
};

class Communicator {
 public:
  Communicator(std::string name, int rank, int size, int device)
      : name(std::move(name)), rank(rank), size(size), device(device) {}

  // Blocks the host until all ranks have made the same call, and returns every rank's value.
  std::vector<int> all_gather_on_host(const std::string& purpose, int value);
  // Blocks the host until the node's other ranks have made the same call.
  void wait_for_node(const std::string& purpose);
  // Launches all the calls from one ncclGroupEnd as a single kernel.
  void launch(cudaStream_t stream, const std::vector<Call>& calls);
  // Blocks the host until all launched kernels are complete.
  void finalize() { synchronize(last_launch_); }

  const std::string name;
  const int rank, size, device;
  std::atomic<bool> aborted = false;
  int splits = 0;
  std::vector<int> ranks_on_node;

 private:
  // A call and the files that carry its messages.
  struct Transfer {
    Call call;
    std::vector<std::string> outgoing, incoming;
  };

  std::vector<int> all_gather_among(const std::vector<int>& peers, const std::string& purpose,
                                    int value);
  void connect(const std::vector<Call>& calls);
  Transfer post(const Call& call);
  void execute(const std::vector<Transfer>& transfers) const;

  std::string post_message(const std::string& channel, Call::Kind direction, int peer,
                           const std::string& signature);
  std::string take(const std::string& file) const;
  void wait_until(const std::function<bool()>& is_done) const;

  Clock last_launch_;  // A communicator's kernels run in order, even on different streams.
  std::set<std::string> connected_collectives_;
  std::set<std::pair<Call::Kind, int>> connected_peers_;
  std::map<std::pair<std::string, Call::Kind>, int64_t> sequence_numbers_;
};

}  // namespace emulator
