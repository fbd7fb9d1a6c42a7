// A torch device backed by host memory, and a c10d backend that forwards every call to Python.
#include <ATen/EmptyTensor.h>
#include <ATen/autocast_mode.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/native/Resize.h>
#include <c10/core/CPUAllocator.h>
#include <torch/csrc/utils/pybind.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

namespace {

using at::Tensor, c10::Device, c10::Stream, std::optional;
using Tensors = std::vector<Tensor>;
using Gil = py::gil_scoped_acquire;

constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);
constexpr c10::DeviceIndex kDeviceCount = 8;

thread_local c10::DeviceIndex current_device = 0;  // Per thread, as in CUDA.
thread_local bool in_kernel = false;
py::handle stream;  // The Stream object of device.py.

// ---- Device ------------------------------------------------------------------------------------

// Scope guard for one kernel. `sync` is the reason why a GPU would block the host here, or empty.
// Nested kernels are the CPU fallback's own copies, so they are not reported.
struct Kernel {
  bool nested = in_kernel;
  at::AutoDispatchBelowADInplaceOrView no_autograd;

  explicit Kernel(const std::string& sync) {
    if (!nested) {
      Gil gil;
      stream.attr("before_kernel")(sync);
    }
    in_kernel = true;
  }
  ~Kernel() { in_kernel = nested; }
};

struct Allocator : c10::Allocator {
  c10::DataPtr allocate(size_t n) override {
    void* data = n ? memset(malloc(n), 0xFF, n) : nullptr;  // Uninitialized floats read as NaN.
    return {data, data, free, Device(kType, current_device)};
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} allocator;

// Every stream is the default stream, so waiting for an event or a stream waits for the device.
struct Guard : c10::impl::NoOpDeviceGuardImpl<kType> {
  c10::DeviceIndex deviceCount() const noexcept override { return kDeviceCount; }
  Device getDevice() const override { return {kType, current_device}; }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    auto previous = getDevice();
    setDevice(device);
    return previous;
  }
  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream exchangeStream(Stream next) const noexcept override { return next; }
  void record(void**, const Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override {
    Gil gil;
    return stream.attr("query")().cast<bool>();
  }
  void synchronizeEvent(void*) const override { Kernel kernel("synchronize"); }
  void synchronizeStream(const Stream&) const override { Kernel kernel("synchronize"); }
  void synchronizeDevice(c10::DeviceIndex) const override { Kernel kernel("synchronize"); }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t n) const override {
    c10::DeviceGuard guard(storage.device());
    at::native::resize_bytes_cpu(storage.unsafeGetStorageImpl(), n);
  }
};

// ---- Kernels -----------------------------------------------------------------------------------

Tensor empty(at::IntArrayRef size, optional<at::ScalarType> dtype, optional<at::Layout>,
             optional<Device> device, optional<bool>, optional<at::MemoryFormat> format) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(size, &allocator, kKeys, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride, optional<at::ScalarType> dtype,
                     optional<at::Layout>, optional<Device> device, optional<bool>) {
  c10::OptionalDeviceGuard guard(device);
  auto type = c10::dtype_or_default(dtype);
  return at::detail::empty_strided_generic(size, stride, &allocator, kKeys, type);
}

Tensor cpu_alias(const Tensor& x) {
  auto alias = at::from_blob(x.data_ptr(), x.sizes(), x.strides(), at::dtype(x.dtype()));
  alias._set_conj(x.is_conj());
  alias._set_neg(x.is_neg());
  return alias;
}

Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  bool blocks = !non_blocking && to.numel() && to.is_cpu() != from.is_cpu();
  Kernel kernel(!blocks ? "" : to.is_cpu() ? "copy to host" : "copy to device");
  from._is_zerotensor() ? cpu_alias(to).zero_() : cpu_alias(to).copy_(cpu_alias(from));
  if (non_blocking && to.is_cpu() && to.is_contiguous() && !kernel.nested) {
    Gil gil;
    stream.attr("delay_copy_to_host")(to);
  }
  return to;
}

Tensor copy_and_resize(const Tensor& from, const Tensor& to) {
  return to.resize_(from.sizes()).copy_(from);
}

// Views only change metadata, so the CPU implementations accept device tensors.
void view(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  auto arguments = torch::jit::last(*stack, op.schema().arguments().size());
  c10::DeviceGuard guard(arguments[0].toTensor().device());
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// Runs any other operator on the CPU, after the device check that CUDA would make.
void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& name = op.schema().name();
  bool is_index = name == "aten::index";
  bool blocks = op.hasTag(at::Tag::data_dependent_output) ||
                (op.hasTag(at::Tag::dynamic_output_shape) && !is_index);
  optional<Device> device;
  auto check_device = [&](const Tensor& x) {
    if (!x.defined() || (x.is_cpu() && x.dim() == 0)) return;  // CUDA accepts CPU scalars.
    TORCH_CHECK(!device || device == x.device(), name,
                ": expected all tensors on the same device, got ", *device, " and ", x.device());
    device = x.device();
  };
  for (const auto& argument : torch::jit::last(*stack, op.schema().arguments().size())) {
    if (argument.isTensor()) {
      check_device(argument.toTensor());
    } else if (argument.isTensorList()) {
      for (const auto& x : argument.toTensorVector()) check_device(x);
    } else if (argument.isOptionalTensorList()) {
      // CUDA copies CPU indices to the device, and reads back the number of entries in a mask.
      for (const auto& x : argument.toOptionalTensorVector())
        blocks |= x && x->defined() && (x->is_cpu() || (is_index && x->dtype() == at::kBool));
    }
  }
  Kernel kernel(!blocks ? "" : name == "aten::_local_scalar_dense" ? "item" : name);
  at::native::cpu_fallback(op, stack, /*error_on_views=*/true);
}

using Function = torch::CppFunction;

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(Function::makeFromBoxedFunction<compute>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("copy_", copy);
  m.impl("_copy_from_and_resize", copy_and_resize);
  for (auto name : {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real",
                    "view_as_complex", "resize_", "set_.source_Tensor", "set_.source_Storage",
                    "set_.source_Storage_storage_offset"})
    m.impl(name, Function::makeFromBoxedFunction<view>());
  for (auto name : {"convolution", "convolution_backward"})
    m.impl(name, Function::makeFromBoxedFunction<compute>());
}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(Function::makeFallthrough()); }

TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) {
  KERNEL_PRIVATEUSEONE(linear, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(matmul, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(mm, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(bmm, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(convolution, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv1d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv2d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv3d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(scaled_dot_product_attention, lower_precision_fp)
}

// ---- Backend -----------------------------------------------------------------------------------

// A Python object that threads may call and destroy without holding the GIL.
struct PythonObject {
  py::object object;

  template <class... Args>
  void call(const char* method, Args... args) {
    Gil gil;
    object.attr(method)(args...);
  }
  ~PythonObject() {
    auto handle = object.release();
    if (Py_IsInitialized()) {
      Gil gil;
      handle.dec_ref();
    }
  }
};

struct Work : c10d::Work {
  PythonObject work;
  Tensors outputs;

  Work(py::object work, Tensors outputs) : work{std::move(work)}, outputs(std::move(outputs)) {}
  bool isCompleted() override {
    Gil gil;
    return work.object.attr("is_completed")().cast<bool>();
  }
  bool wait(std::chrono::milliseconds timeout) override {
    work.call("wait", timeout.count() / 1e3);
    return true;
  }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    wait(kNoTimeout);
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors());
    future->markCompleted(outputs);
    return future;
  }
};

struct Backend : c10d::Backend {
  using WorkPtr = c10::intrusive_ptr<c10d::Work>;
  using Splits = std::vector<int64_t>;
  PythonObject communicator;

  Backend(int rank, int size, py::object communicator)
      : c10d::Backend(rank, size), communicator{std::move(communicator)} {}

  template <class... Args>
  WorkPtr post(const char* method, const Tensors& x, Args... args) {
    Gil gil;
    return c10::make_intrusive<Work>(communicator.object.attr(method)(*py::cast(x), args...), x);
  }

  const std::string getBackendName() const override { return "fakeccl"; }
  bool supportsCoalescing() const override { return true; }
  bool supportsSplitting() const override { return true; }
  void eagerConnectSingleDevice(Device d) override { communicator.call("connect_eagerly", d); }
  void abort() override { communicator.call("abort"); }
  void shutdown() override { communicator.call("shutdown"); }
  void startCoalescing() override { communicator.call("start_batch"); }
  WorkPtr endCoalescing() override { return post("end_batch", {}); }
  WorkPtr send(Tensors& x, int peer, int /*tag*/) override { return post("send", x, peer); }
  WorkPtr recv(Tensors& x, int peer, int /*tag*/) override { return post("recv", x, peer); }
  WorkPtr barrier(const c10d::BarrierOptions&) override { return post("barrier", {}); }
  WorkPtr broadcast(Tensors& x, const c10d::BroadcastOptions& options) override {
    return post("broadcast", x, options.rootRank);
  }
  WorkPtr allreduce(Tensors& x, const c10d::AllreduceOptions& options) override {
    return post("all_reduce", x, options.reduceOp.op_);
  }
  WorkPtr reduce(Tensors& x, const c10d::ReduceOptions& options) override {
    return post("reduce", x, options.reduceOp.op_, options.rootRank);
  }
  WorkPtr allgather(std::vector<Tensors>& out, Tensors& x, const c10d::AllgatherOptions&) override {
    return post("all_gather", x, out[0]);
  }
  WorkPtr _allgather_base(Tensor& out, Tensor& x, const c10d::AllgatherOptions&) override {
    return post("all_gather_single", {out}, x);
  }
  WorkPtr _reduce_scatter_base(Tensor& out, Tensor& x,
                               const c10d::ReduceScatterOptions& options) override {
    return post("reduce_scatter_single", {out}, x, options.reduceOp.op_);
  }
  WorkPtr alltoall_base(Tensor& out, Tensor& x, Splits& out_splits, Splits& splits,
                        const c10d::AllToAllOptions&) override {
    return post("all_to_all_single", {out}, x, out_splits, splits);
  }
};

}  // namespace

PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
  c10::SetAllocator(kType, &allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  m.attr("DEVICE_COUNT") = int(kDeviceCount);
  m.def("set_stream", [](py::object object) { stream = object.release(); });
  py::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(m, "Backend")
      .def(py::init<int, int, py::object>())
      .def("perform_nocolor_split", [](Backend& b, py::object) { b.communicator.call("split"); });
}
