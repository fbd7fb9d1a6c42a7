// Replaces the CUDA kernels of ATen operators. Each call runs twice:
//
// 1. We dry-run PyTorch's own CUDA implementation, with kernel launches disabled. It checks the
//    arguments, allocates the results with the right layout, and does any required host syncs.
// 2. The CPU implementation computes the values in the same memory. During graph capture, this
//    step is recorded instead, and it runs on every replay.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <ATen/ops/empty_like.h>
#include <c10/core/CPUAllocator.h>
#include <c10/cuda/CUDACachingAllocator.h>
#include <c10/cuda/CUDAGuard.h>
#include <c10/util/ScopeExit.h>
#include <torch/library.h>

#include "counters.h"
#include "graphs.h"
#include "streams.h"

namespace {

using at::Tensor;
using c10::FunctionSchema;
using c10::IValue;
using c10::OperatorHandle;
using emulator::Access;
using torch::jit::Stack;

// ---- Tensors in arguments and results -----------------------------------------------------------

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor()) return value.toTensor().defined() ? function(value.toTensor()) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), function));
  return list;
}

std::vector<Tensor> tensors_in(const IValue& value) {
  std::vector<Tensor> tensors;
  map_tensors(value, [&](const Tensor& tensor) { return tensors.emplace_back(tensor); });
  return tensors;
}

// Returns a CPU tensor that shares memory with a CUDA tensor.
Tensor cpu_alias(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  c10::DataPtr data(const_cast<void*>(tensor.storage().data()), at::kCPU);
  c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(), std::move(data),
                       c10::GetCPUAllocator(), /*resizable=*/true);
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                     tensor.storage_offset());
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

void add_accesses(std::vector<Access>& accesses, const IValue& value, bool is_write) {
  for (const Tensor& tensor : tensors_in(value)) {
    if (!tensor.is_cuda() || tensor.numel() == 0) continue;
    Access access{tensor.const_data_ptr(), tensor.nbytes(), is_write};
    if (!tensor.is_non_overlapping_and_dense()) {
      access.bytes = tensor.itemsize();
      for (int dim = 0; dim < tensor.dim(); dim++) {
        access.dims.push_back({tensor.size(dim), int64_t(tensor.stride(dim) * tensor.itemsize())});
      }
    }
    accesses.push_back(std::move(access));
  }
}

bool is_written(const c10::Argument& argument) {
  return argument.alias_info() && argument.alias_info()->isWrite();
}

// Batch norm updates its running statistics, even though its schema doesn't mark them as mutable.
bool updates_running_statistics(const FunctionSchema& schema, const Stack& arguments) {
  if (schema.name() == "aten::batch_norm_update_stats") return true;
  if (schema.name() == "aten::batch_norm_gather_stats_with_counts") return true;
  return (schema.name() == "aten::native_batch_norm" ||
          schema.name() == "aten::cudnn_batch_norm") &&
         arguments[*schema.argumentIndexWithName("training")].toBool();
}

// Only the indexing operators take a list of optional tensors.
bool holds_indices(const IValue& value) {
  return value.isOptionalTensorList() && !value.isTensorList();
}

// ---- The stages of a call -----------------------------------------------------------------------

c10::Device device_of(const Stack& arguments) {
  for (const IValue& argument : arguments) {
    for (const Tensor& tensor : tensors_in(argument)) {
      if (tensor.is_cuda()) return tensor.device();
    }
  }
  return c10::Device(at::kCUDA, emulator::current_device);
}

// Does the device check that a dry run would have done. CUDA allows scalars and indices to be on
// the CPU.
void check_same_device(const FunctionSchema& schema, const Stack& arguments, c10::Device device) {
  for (const IValue& argument : arguments) {
    for (const Tensor& tensor : tensors_in(argument)) {
      bool is_exempt = tensor.is_cpu() && (tensor.dim() == 0 || holds_indices(argument));
      TORCH_CHECK(is_exempt || tensor.device() == device, schema.name(),
                  ": Expected all tensors to be on the same device, but found ", device, " and ",
                  tensor.device());
    }
  }
}

// Returns whether `isin` calls `unique`, which it does unless there are only a few test elements.
// The threshold is from aten/src/ATen/native/TensorCompare.cpp.
bool isin_calls_unique(const Stack& arguments) {
  if (!arguments[1].isTensor() || arguments[2].toBool() /* assume_unique */) return false;
  int64_t elements = arguments[0].isTensor() ? arguments[0].toTensor().numel() : 1;
  int64_t threshold = 10 * std::pow(elements, 0.145);
  return elements > 0 && arguments[1].toTensor().numel() >= threshold;
}

// Returns whether the CUDA implementation reads values back to the host, as `nonzero` does.
bool reads_values_on_host(const OperatorHandle& op, const Stack& arguments) {
  if (op.schema().name() == "aten::isin") return isin_calls_unique(arguments);
  for (const IValue& argument : arguments) {
    if (!holds_indices(argument)) continue;
    for (const Tensor& index : tensors_in(argument)) {
      if (index.dtype() == at::kBool) return true;
    }
  }
  // `index` is only tagged as dynamic because it accepts masks, which we handled above.
  bool has_dynamic_shape = op.hasTag(at::Tag::dynamic_output_shape);
  return op.hasTag(at::Tag::data_dependent_output) ||
         (has_dynamic_shape && op.schema().name() != "aten::index");
}

// The state of a CUDA generator after dry-running a random operator.
using RandomState = std::optional<at::PhiloxCudaState>;

RandomState random_state(const OperatorHandle& op, const Stack& arguments) {
  std::optional<at::Generator> generator;
  if (op.hasTag(at::Tag::nondeterministic_seeded)) {
    generator = at::cuda::detail::getDefaultCUDAGenerator();
  }
  for (const IValue& argument : arguments) {
    if (argument.isGenerator()) generator = argument.toGenerator();
  }
  if (!generator) return std::nullopt;
  return at::check_generator<at::CUDAGeneratorImpl>(generator)->philox_cuda_state(0);
}

// A captured kernel reads the state from device memory, which PyTorch fills in before each replay.
uint64_t seed_of(const at::PhiloxCudaState& state) {
  if (!state.captured_) return state.seed_.val * 1000003 + state.offset_.val;
  return uint64_t(*state.seed_.ptr) * 1000003 + *state.offset_.ptr + state.offset_intragraph_;
}

// Runs the reference implementation from the "emulator" namespace if there is one, or else the CPU
// kernel. Random values are derived from the CUDA generator's state, and the CPU generator is left
// unchanged.
Stack compute_on_cpu(const OperatorHandle& op, Stack stack, const RandomState& random) {
  at::Generator cpu_generator = at::detail::getDefaultCPUGenerator();
  Tensor cpu_state;
  if (random) {
    cpu_state = cpu_generator.get_state();
    cpu_generator.set_current_seed(seed_of(*random));
  }
  auto restore = c10::make_scope_exit([&] {
    if (cpu_state.defined()) cpu_generator.set_state(cpu_state);
  });
  auto [name, overload] = op.operator_name();
  name.replace(0, name.find("::"), "emulator");
  auto reference = c10::Dispatcher::singleton().findSchema({name, overload});
  TORCH_CHECK_NOT_IMPLEMENTED(
      reference || op.hasComputedKernelForDispatchKey(c10::DispatchKey::CPU),
      "emulator: ", op.operator_name(),
      " has no CPU kernel; add a reference to emulated_operators.py");
  reference.value_or(op).redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  return stack;
}

// Returns the arguments for the CPU kernel, with `convert` applied to each tensor.
Stack cpu_arguments(const Stack& arguments, const std::function<Tensor(const Tensor&)>& convert) {
  Stack converted;
  for (const IValue& argument : arguments) {
    if (argument.isGenerator()) {
      converted.emplace_back();
    } else if (argument.isDevice()) {
      converted.emplace_back(c10::Device(at::kCPU));
    } else {
      converted.push_back(map_tensors(argument, convert));
    }
  }
  return converted;
}

// Computes an operator's results as CPU tensors, and updates its mutable arguments.
Stack compute(const OperatorHandle& op, const Stack& arguments) {
  Stack aliases = cpu_arguments(arguments, cpu_alias);
  Stack values = compute_on_cpu(op, aliases, random_state(op, arguments));

  // Without a dry run, an `out=` argument's CPU alias gets resized but the argument itself doesn't.
  for (size_t i = 0; i < arguments.size(); i++) {
    if (!is_written(op.schema().arguments()[i]) || !arguments[i].isTensor()) continue;
    const Tensor &out = arguments[i].toTensor(), &alias = aliases[i].toTensor();
    if (out.defined() && out.sizes() != alias.sizes()) {
      cpu_alias(out.resize_(alias.sizes())).copy_(alias);
    }
  }
  return values;
}

// Returns the argument that an in-place or `out=` operator returns as `result`.
IValue returned_argument(const FunctionSchema& schema, const c10::Argument& result,
                         const Stack& arguments) {
  for (size_t i = 0; i < arguments.size(); i++) {
    const c10::Argument& argument = schema.arguments()[i];
    if (is_written(argument) && *argument.alias_info() == *result.alias_info()) return arguments[i];
  }
  TORCH_CHECK(false, "emulator: ", schema.name(), " returns a view, which needs no emulation");
}

// Copies values into a result allocated by the dry run. Outputs that only one of the two
// implementations uses are empty, so we skip them.
void copy_values(const IValue& result, const IValue& value) {
  std::vector<Tensor> destinations = tensors_in(result), sources = tensors_in(value);
  for (size_t i = 0; i < std::min(destinations.size(), sources.size()); i++) {
    if (destinations[i].numel() > 0 && sources[i].numel() > 0) {
      cpu_alias(destinations[i]).copy_(sources[i].reshape(destinations[i].sizes()));
    }
  }
}

// Copies a result to the current device. Used when there was no dry run to allocate it.
Tensor upload(const FunctionSchema& schema, const Tensor& value) {
  auto stream = c10::cuda::getCurrentCUDAStream();
  Tensor result = at::empty_like(value, value.options().device(stream.device()));
  std::vector<Access> accesses;
  add_accesses(accesses, result, /*is_write=*/true);
  emulator::launch_kernel(stream, schema.name(), accesses);
  cpu_alias(result).copy_(value);
  return result;
}

// ---- Capture ------------------------------------------------------------------------------------

// Allocates the results of an operator that can't be dry-run, using the CPU kernel to find their
// shapes.
Stack allocate_results(const OperatorHandle& op, const Stack& arguments, c10::Device device) {
  auto zeros = [](const Tensor& tensor) { return cpu_alias(tensor).clone().zero_(); };
  auto allocate = [&](const Tensor& value) {
    return at::empty_like(value, value.options().device(device));
  };
  Stack results = compute_on_cpu(op, cpu_arguments(arguments, zeros), std::nullopt);
  for (size_t i = 0; i < results.size(); i++) {
    const c10::Argument& result = op.schema().returns()[i];
    results[i] = result.alias_info() ? returned_argument(op.schema(), result, arguments)
                                     : map_tensors(results[i], allocate);
  }
  return results;
}

// Returns a graph node that replays an operator. Like a real kernel, it doesn't keep device memory
// alive, and any CPU tensor arguments are frozen at their current values.
emulator::Node make_node(const OperatorHandle& op, const Stack& arguments, const Stack& results,
                         std::vector<Access> accesses) {
  auto freeze = [](const Tensor& x) { return x.is_cuda() ? cpu_alias(x) : x.clone(); };
  Stack inputs = cpu_arguments(arguments, freeze);
  Stack outputs = cpu_arguments(results, freeze);
  RandomState random = random_state(op, arguments);
  if (random) {
    accesses.push_back({random->seed_.ptr, sizeof(int64_t), /*is_write=*/false});
    accesses.push_back({random->offset_.ptr, sizeof(int64_t), /*is_write=*/false});
  }
  return [=](cudaStream_t stream) {
    at::AutoDispatchBelowADInplaceOrView no_autograd;
    c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
    emulator::launch_kernel(stream, op.schema().name(), accesses);
    Stack values = compute_on_cpu(op, inputs, random);
    for (size_t i = 0; i < values.size(); i++) {
      if (!op.schema().returns()[i].alias_info()) copy_values(outputs[i], values[i]);
    }
  };
}

// ---- The kernel ---------------------------------------------------------------------------------

class EmulatedKernel : public c10::OperatorKernel {
 public:
  EmulatedKernel(c10::SafeKernelFunction original, bool can_dry_run)
      : original_(std::move(original)), can_dry_run_(can_dry_run) {}

  void operator()(const OperatorHandle& op, c10::DispatchKeySet keys, Stack* stack) {
    const FunctionSchema& schema = op.schema();
    Stack arguments(stack->end() - schema.arguments().size(), stack->end());
    if (emulator::dry_run || is_transfer(schema, arguments)) {
      return original_.callBoxed(op, keys, stack);
    }
    torch::jit::drop(*stack, arguments.size());
    at::AutoDispatchBelowADInplaceOrView no_autograd;
    c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);

    c10::Device device = device_of(arguments);
    bool synchronizes = reads_values_on_host(op, arguments);
    std::optional<Stack> results;
    if (can_dry_run_ && !synchronizes) {
      results = dry_run(op, keys, arguments);
    } else {
      check_same_device(schema, arguments, device);
      emulator::kernel_count++;
    }

    c10::cuda::CUDAGuard guard(device);
    auto stream = c10::cuda::getCurrentCUDAStream();
    if (emulator::is_capturing(stream)) {
      if (synchronizes) stream.synchronize();  // Raises the same error as real CUDA.
      if (!results) results = allocate_results(op, arguments, device);
      auto node = make_node(op, arguments, *results, accesses(schema, arguments, results));
      emulator::record_node(stream, std::move(node));
      stack->insert(stack->end(), results->begin(), results->end());
      return;
    }
    emulator::launch_kernel(stream, schema.name(), accesses(schema, arguments, results));
    if (synchronizes) stream.synchronize();

    Stack values = compute(op, arguments);
    for (size_t i = 0; i < values.size(); i++) {
      if (schema.returns()[i].alias_info()) {
        stack->push_back(returned_argument(schema, schema.returns()[i], arguments));
      } else if (results) {
        copy_values((*results)[i], values[i]);
        stack->push_back((*results)[i]);
      } else {
        stack->push_back(
            map_tensors(values[i], [&](auto& value) { return upload(schema, value); }));
      }
    }
  }

 private:
  // Host-device copies don't launch a kernel. They go straight to the emulated runtime.
  static bool is_transfer(const FunctionSchema& schema, const Stack& arguments) {
    return schema.name() == "aten::copy_" &&
           !(arguments[0].toTensor().is_cuda() && arguments[1].toTensor().is_cuda());
  }

  Stack dry_run(const OperatorHandle& op, c10::DispatchKeySet keys, Stack stack) {
    emulator::dry_run = true;
    auto reset = c10::make_scope_exit([] { emulator::dry_run = false; });
    original_.callBoxed(op, keys, &stack);
    return stack;
  }

  static std::vector<Access> accesses(const FunctionSchema& schema, const Stack& arguments,
                                      const std::optional<Stack>& results) {
    std::vector<Access> all;
    for (size_t i = 0; i < arguments.size(); i++) {
      const c10::Argument& argument = schema.arguments()[i];
      bool is_updated =
          argument.name().starts_with("running_") && updates_running_statistics(schema, arguments);
      add_accesses(all, arguments[i], is_written(argument) || is_updated);
    }
    for (size_t i = 0; results && i < results->size(); i++) {
      if (!schema.returns()[i].alias_info()) add_accesses(all, (*results)[i], /*is_write=*/true);
    }
    return all;
  }

  c10::SafeKernelFunction original_;
  bool can_dry_run_;
};

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

// ---- Functions called from Python ---------------------------------------------------------------

extern "C" void emulate_operator(const char* name, const char* overload, bool can_dry_run) {
  static auto& library =
      *new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  IgnoreWarnings handler;  // The dispatcher warns when a kernel is overridden.
  c10::WarningUtils::WarningHandlerGuard guard(&handler);
  auto op = c10::Dispatcher::singleton().findSchemaOrThrow(name, overload);
  auto original = op.getComputedKernelForDispatchKey(c10::DispatchKey::CUDA);
  auto kernel = std::make_unique<EmulatedKernel>(std::move(original), can_dry_run);
  library.impl(c10::toString(op.operator_name()).c_str(),
               torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
}

extern "C" void watch_allocator() {
  c10::cuda::CUDACachingAllocator::attachAllocatorTraceTracker([](const auto& entry) {
    if (entry.action_ == entry.ALLOC) {
      emulator::on_allocation(reinterpret_cast<void*>(entry.addr_), entry.size_);
    }
  });
}
