"""The emulator detects every mistake that its docstring lists, and accepts the remedies.

These tests use plain torch and Lightning, without our library.
"""

from __future__ import annotations

import inspect
import os
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import _coalescing_manager
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pack_sequence

from tests.support import accelerator, cuda_emulator
from tests.support.cuda_emulator import Communicator
from tests.support.docs import ROOT

pytestmark = [pytest.mark.accelerator, pytest.mark.emulator]
reports = pytest.mark.reports

MIB = 2**20
# The memory of NCCL's connections.
RING = 288 * MIB
SEND_PEER = 64 * MIB
RECEIVE_PEER = 320 * MIB


def full(value: float, size: int = 2, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.full((size,), value, dtype=dtype, device=accelerator.device())


def post(sends: Sequence[Tensor], receives: Sequence[Tensor]) -> dist.Work:
    """Post a batch between two ranks, with crossed tags that NCCL must ignore."""
    peer = 1 - dist.get_rank()
    batch = [dist.P2POp(dist.isend, x, peer, tag=i) for i, x in enumerate(sends)]
    batch += [dist.P2POp(dist.irecv, x, peer, tag=1 - i) for i, x in enumerate(receives)]
    (work,) = dist.batch_isend_irecv(batch)
    return work


def connect() -> None:
    """Connect both ranks, so that later operations do not block the host."""
    post([full(0)], [full(0)]).wait()
    dist.barrier()


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


def is_stuck(function: Callable[[], object]) -> bool:
    """Return whether a function, followed by a device sync, fails to finish in two seconds."""
    finished = threading.Event()

    def run() -> None:
        torch.cuda.set_device(accelerator.device())
        function()
        torch.cuda.synchronize()
        finished.set()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(2)
    assert finished.is_set() or thread.is_alive(), "the function raised"
    return not finished.is_set()


# ---- Devices and memory --------------------------------------------------------------------------


@pytest.mark.parametrize("visible", ["", "-1"])
@accelerator.ranks(1, group=False)
def test_devices_can_be_hidden(visible: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK")
    assert not torch.cuda.is_available()
    with pytest.raises(RuntimeError, match="No CUDA GPUs are available"):
        torch.ones(1, device="cuda")


@accelerator.ranks(1, group=False)
def test_operands_must_be_on_one_device() -> None:
    x = torch.ones(1, 1, 2, device="cuda")
    for other in (torch.ones(1, 1, 2), torch.ones(1, 1, 2, device="cuda:3")):
        # torch's own code checks the first operator. The other two have no dry run.
        for operator in (torch.add, torch.conv1d, lambda a, b: a.masked_select(b > 0)):
            with pytest.raises(RuntimeError, match="same device"):
                operator(x, other)


@accelerator.ranks(1, group=False)
def test_each_thread_has_a_current_device_and_backward_has_its_own_thread() -> None:
    torch.cuda.set_device(2)
    x, seen = torch.ones(1, device="cuda", requires_grad=True), list[int]()
    x.register_hook(lambda _: seen.append(threading.get_ident() == threading.main_thread().ident))
    x.sum().backward()
    thread = threading.Thread(target=lambda: seen.append(torch.cuda.current_device()))
    thread.start()
    thread.join()
    assert (x.device.index, seen) == (2, [False, 0])


@accelerator.ranks(1, group=False)
def test_memory_reads_as_nan_until_it_is_valid() -> None:
    address = full(1).data_ptr()
    reused = torch.empty(2, device="cuda")
    assert reused.data_ptr() == address
    assert reused.isnan().all()

    on_host = full(1).to("cpu", non_blocking=True)
    assert on_host.isnan().all()
    torch.cuda.synchronize()
    assert on_host.tolist() == [1, 1]
    assert full(2).to("cpu", non_blocking=True).cuda(non_blocking=True).tolist() == [2, 2]


@accelerator.ranks(1)
def test_host_syncs_are_counted() -> None:
    x = full(1.0)
    blocking: list[Callable[[], object]] = [
        *(x[0].item, x.cpu, x.tolist, x.nonzero, dist.barrier, torch.cuda.synchronize),
        torch.cuda.current_stream().synchronize,
        lambda: torch.cuda.current_stream().record_event().synchronize(),
        lambda: torch.empty(2).copy_(x, non_blocking=True),  # The memory is not pinned.
        lambda: torch.equal(x, x),
        lambda: torch.tensor([1], device=x.device),
        lambda: x[x > 0],
        lambda: x[torch.tensor([0])],
    ]
    for call in blocking:
        x.add_(1)
        with accelerator.host_syncs() as syncs:
            call()
        assert syncs, call
    with accelerator.host_syncs() as syncs:
        dist.all_reduce(x + torch.ones(2).to(x.device, non_blocking=True))
    assert syncs == []


@accelerator.ranks(2)
def test_kernels_and_nccl_calls_are_counted() -> None:
    connect()
    x = full(1.0)
    received = full(0.0)
    matrix = torch.ones(8, 8, device=x.device)
    kernels_before = cuda_emulator.count_kernels()
    nccl_calls_before = cuda_emulator.count_nccl_calls()

    x.add_(1)  # One of torch's kernels.
    matrix.T @ matrix  # A view, which launches nothing, and a call of cuBLAS.
    x.clone()  # A copy.
    dist.all_reduce(x)
    post([x], [received]).wait()  # Two messages in one batch.

    assert cuda_emulator.count_kernels() - kernels_before == 3
    assert cuda_emulator.count_nccl_calls() - nccl_calls_before == 2


@accelerator.ranks(1, group=False)
def test_fused_attention_checks_its_arguments() -> None:
    flash = torch.ops.aten._scaled_dot_product_flash_attention
    x = torch.randn(1, 2, 5, 24, device="cuda")
    with pytest.raises(RuntimeError, match="fp16 and bf16"):
        flash(x, x, x)
    misaligned = x.half()[..., 1:17]
    with pytest.raises(RuntimeError, match="aligned"):
        flash(misaligned, misaligned, misaligned)


@accelerator.ranks(1, group=False)
def test_operators_without_a_cpu_kernel_have_a_reference_or_raise() -> None:
    def gradients(device: str) -> tuple[Tensor, ...]:
        x, weight = (t.to(device).requires_grad_() for t in inputs)
        return torch.autograd.grad(torch.rms_norm(x, [8], weight).sin().sum(), [x, weight])

    inputs = torch.randn(2, 3, 8), torch.randn(8)
    torch.testing.assert_close(gradients("cuda"), gradients("cpu"), check_device=False)
    with pytest.raises(NotImplementedError, match=r"emulator: .* has no CPU kernel"):
        torch.nn.GRUCell(2, 2).cuda()(full(1))


@pytest.mark.parametrize(("count", "expected_syncs"), [(3, 0), (88, 1)])
@accelerator.ranks(1, group=False)
def test_isin_synchronizes_if_it_has_many_test_elements(count: int, expected_syncs: int) -> None:
    vocabulary = torch.arange(51_865, device="cuda")
    suppressed = 7 * torch.arange(count, device="cuda")
    with accelerator.host_syncs() as syncs:
        found = torch.isin(vocabulary, suppressed)
    assert found.nonzero().flatten().equal(suppressed)
    assert len(syncs) == expected_syncs


@pytest.mark.parametrize("dtype", [torch.int32, torch.int64, torch.float32])
@pytest.mark.parametrize(("limit", "expected_syncs"), [(3, 0), (0, 2)])
@accelerator.ranks(1, group=False)
def test_histc_synchronizes_if_it_has_no_range(
    dtype: torch.dtype, limit: int, expected_syncs: int
) -> None:
    experts = torch.tensor([3, 0, 1, 3, 3], dtype=dtype, device="cuda")
    with accelerator.host_syncs() as syncs:
        counts = torch.histc(experts, bins=4, min=0, max=limit)
    assert counts.dtype == dtype
    assert counts.tolist() == [1, 1, 0, 3]
    assert len(syncs) == expected_syncs


@pytest.mark.parametrize("name", ["batch norm", "frozen batch norm", "grid sample"])
@accelerator.ranks(1, group=False)
def test_cudnn_is_enabled(name: str) -> None:
    def run(device: str) -> tuple[Tensor, ...]:
        x, grid = (t.to(device).requires_grad_() for t in inputs)
        norm = torch.nn.BatchNorm2d(3, device=device).train(name == "batch norm")
        if name == "grid sample":
            y = torch.nn.functional.grid_sample(x, grid, align_corners=True)
        else:
            y = norm(x)
        assert ("Cudnn" in type(y.grad_fn).__name__) == x.is_cuda
        leaves = [x, grid, *norm.parameters()]
        gradients = torch.autograd.grad(y.sin().sum(), leaves, allow_unused=True)
        return y, *gradients, *norm.buffers()

    inputs = torch.randn(2, 3, 4, 5), torch.rand(2, 4, 5, 2)
    torch.testing.assert_close(run("cuda"), run("cpu"), check_device=False)


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize(
    "create",
    [
        partial(torch.nn.LSTM, num_layers=2, batch_first=True, proj_size=2),
        partial(torch.nn.GRU, bidirectional=True, bias=False),
        partial(torch.nn.RNN, nonlinearity="relu"),
        torch.nn.RNN,
    ],
    ids=["lstm", "gru", "relu", "tanh"],
)
@accelerator.ranks(1, group=False)
def test_cudnn_rnns_match_the_cpu(create: Any, is_packed: bool) -> None:
    def run(device: str) -> tuple[Any, ...]:
        x = sequences.to(device).requires_grad_()
        y, hidden = rnn.to(device)(pack_sequence([x[0], x[1, :2]]) if is_packed else x)
        y = y.data if is_packed else y
        loss = y.sin().sum() + hidden[-1].sum()
        return y, hidden, torch.autograd.grad(loss, [x, *rnn.parameters()])

    rnn = create(3, 4).double()
    sequences = torch.randn(2, 5, 3, dtype=torch.float64)
    torch.testing.assert_close(run("cuda"), run("cpu"), check_device=False)


@accelerator.ranks(1, group=False)
def test_cudnn_reseeds_its_dropout_only_after_the_generator_is_set() -> None:
    rnn = torch.nn.LSTM(3, 8, num_layers=2, dropout=0.5).cuda()
    x = torch.ones(5, 3, device="cuda")
    first, _ = rnn(x)
    state = torch.cuda.get_rng_state()
    second, _ = rnn(x)
    assert not second.equal(first)
    assert torch.cuda.get_rng_state().equal(state)

    reseeded = []
    for _ in range(2):
        torch.cuda.set_rng_state(state)
        with accelerator.host_syncs() as syncs:
            reseeded.append(rnn(x)[0])
        assert len(syncs) == 1
    assert reseeded[0].equal(reseeded[1])
    assert not reseeded[0].equal(second)  # This is why checkpointing an RNN gives wrong gradients.


@accelerator.ranks(1, group=False)
def test_batched_outer_product() -> None:
    """Since torch 2.14, this uses a Triton kernel by default, which the emulator cannot run."""
    columns, rows = torch.randn(4, 8, 1), torch.randn(4, 1, 8)
    product = torch.bmm(columns.cuda(), rows.cuda())
    torch.testing.assert_close(product.cpu(), columns * rows)


@accelerator.ranks(1, group=False)
def test_profiler_records_only_the_host() -> None:
    """The CUPTI library of torch 2.16 crashes on the emulated driver, so it must not be called."""
    x = full(1)
    with torch.profiler.profile() as profiler:
        x.sin()
    events = profiler.events()
    assert "aten::sin" in [event.name for event in events]
    assert {event.device_type.name for event in events} == {"CPU"}


# ---- Races ---------------------------------------------------------------------------------------


def read_on_a_side_stream(*, wait: bool, record: bool) -> None:
    x, side = full(1), torch.cuda.Stream()
    if wait:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.sin()
    if record:
        x.record_stream(side)
    del x
    full(2)


@pytest.mark.parametrize(
    ("wait", "record"),
    [
        (True, True),
        pytest.param(False, True, marks=reports("race.* aten::sin reads .* aten::fill_ writes")),
        pytest.param(True, False, marks=reports("race.* aten::fill_ writes .* aten::sin reads")),
    ],
)
@accelerator.ranks(1, group=False)
def test_side_stream_needs_wait_stream_and_record_stream(wait: bool, record: bool) -> None:
    read_on_a_side_stream(wait=wait, record=record)


@pytest.mark.parametrize("column", [1, pytest.param(0, marks=reports("race"))])
@accelerator.ranks(1, group=False)
def test_interleaved_views_race_only_if_they_overlap(column: int) -> None:
    x = torch.empty(4, 2, device="cuda")
    x[:, 0].zero_()
    with torch.cuda.stream(torch.cuda.Stream()):
        x[:, column].zero_()


@reports("race.* aten::sin reads .* aten::native_batch_norm writes")
@accelerator.ranks(1, group=False)
def test_batch_norm_writes_its_running_statistics() -> None:
    mean, var = full(0), full(1)
    torch.cuda.synchronize()
    torch.nn.functional.batch_norm(torch.randn(3, 2, device="cuda"), mean, var, training=True)
    with torch.cuda.stream(torch.cuda.Stream()):
        mean.sin()


@pytest.mark.parametrize("wait", [True, pytest.param(False, marks=reports("race: the host"))])
@accelerator.ranks(1, group=False)
def test_pinned_memory_must_not_change_during_a_copy(wait: bool) -> None:
    pinned = torch.ones(2).pin_memory()
    pinned.cuda(non_blocking=True)
    if wait:
        torch.cuda.synchronize()
    pinned.zero_()
    torch.cuda.synchronize()


@reports("race.* ncclSendRecv overlap", "race.* ncclAllGather.* overlap")
@accelerator.ranks(2)
def test_buffers_of_one_kernel_must_not_overlap(rank: int) -> None:
    x = full(1, 4)
    post([x[:3]], [x[1:]]).wait()
    dist.all_gather_single(x, x.chunk(2)[1 - rank])


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param("read", marks=reports("race.* reads .* ncclSendRecv writes")),
        pytest.param("overwrite", marks=reports("race.* writes .* ncclSendRecv reads")),
    ],
)
@accelerator.ranks(2)
def test_buffers_must_not_be_used_before_wait(rank: int, mistake: str, tmp_path: Path) -> None:
    connect()
    x, y = full(rank), full(0)
    if rank == 1:
        wait_for(tmp_path / "used")  # The transfer cannot complete earlier.
    work = post([x], [y])
    if rank == 0:
        y.sin() if mistake == "read" else x.zero_()
        (tmp_path / "used").touch()
    work.wait()
    torch.cuda.synchronize()


@reports("race.* reads on the default stream what (ncclBroadcast|aten::copy_|memcpy).* writes")
@pytest.mark.filterwarnings("ignore:::lightning")
@accelerator.ranks(2, group=False)
def test_lightning_ddp_races_and_warns_without_our_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is why the emulator wraps DDP's constructor, and why tests ignore one warning."""
    original = inspect.unwrap(DistributedDataParallel.__init__)
    monkeypatch.setattr(DistributedDataParallel, "__init__", original)
    fabric = lightning.Fabric(accelerator="gpu", devices=2, strategy="ddp")
    fabric.launch()
    x = full(1)
    model = fabric.setup(torch.nn.Linear(2, 2))
    with pytest.warns(UserWarning, match="AccumulateGrad node's stream does not match"):
        fabric.backward(model(x).sum())


# ---- NCCL ----------------------------------------------------------------------------------------


@accelerator.ranks(2)
def test_messages_match_by_order_and_wait_does_not_block(rank: int, tmp_path: Path) -> None:
    connect()
    first, second = full(0), full(0)
    if rank == 1:
        wait_for(tmp_path / "waited")  # This deadlocks if wait() blocks the host of rank 0.
    post([full(rank), full(rank + 5)], [first, second]).wait()
    (tmp_path / "waited").touch()
    assert (first[0].item(), second[0].item()) == (1 - rank, 6 - rank)


@accelerator.ranks(3)
def test_collectives(rank: int) -> None:
    def result(collective: Callable[..., Any], out: Tensor, *arguments: object) -> list[float]:
        collective(out, *arguments, async_op=True).wait()
        return out.tolist()

    x = torch.arange(3.0, device=accelerator.device()) + 3 * rank
    assert result(dist.all_gather_single, full(0, 9), x) == list(range(9))
    assert result(dist.reduce_scatter_single, full(0, 1), x) == [9 + 3 * rank]
    assert result(dist.all_to_all_single, full(0, 3), x) == [rank, 3 + rank, 6 + rank]
    assert result(dist.all_reduce, x.clone()) == [9, 12, 15]
    assert result(dist.all_reduce, 3 * x, dist.ReduceOp.AVG) == [9, 12, 15]
    assert result(dist.all_reduce, x.long(), dist.ReduceOp.MAX) == [6, 7, 8]
    assert result(dist.broadcast, x.clone(), 1) == [3, 4, 5]
    assert result(dist.reduce, x.clone(), 2) == ([9, 12, 15] if rank == 2 else x.tolist())
    with pytest.raises((TypeError, RuntimeError), match=r"(?i)short|supported"):
        dist.all_reduce(full(1).short())


@accelerator.ranks(3)
def test_sums_round_after_each_addition(rank: int) -> None:
    # The dtype has the exact sum ``large + 2``, but ``large + 1`` rounds to ``large``.
    for dtype, large in ((torch.bfloat16, 256), (torch.float16, 2048)):
        x = full(1 if rank else large, 3, dtype)
        part = full(0, 1, dtype)
        dist.reduce_scatter_single(part, x)
        dist.all_reduce(x)
        assert part.tolist() == [large]
        assert x.tolist() == [large] * 3


@accelerator.ranks(3)
def test_maximum_and_minimum(rank: int) -> None:
    def extremes(values: Tensor) -> Tensor:
        """Return the maximum and the minimum of the rows, of which each rank holds one."""
        results = values[rank].repeat(2, 1).to(accelerator.device())
        dist.all_reduce(results[0], dist.ReduceOp.MAX)
        dist.all_reduce(results[1], dist.ReduceOp.MIN)
        return results.cpu()

    floats = [torch.float16, torch.bfloat16, torch.float32, torch.float64]
    for dtype in [torch.bool, torch.uint8, torch.int8, torch.int32, torch.int64, *floats]:
        values = torch.tensor([[-3, 0, 5], [2, -1, 0], [0, 4, -7]]).to(dtype)
        assert torch.equal(extremes(values), torch.stack([values.amax(0), values.amin(0)])), dtype

    # Unlike torch.maximum, NCCL returns NaN only if all ranks have it.
    nan = torch.nan
    with_nans = torch.tensor([[nan, 1, 1, nan], [1, nan, 2, nan], [2, 2, nan, nan]])
    expected = torch.tensor([[2, 2, 2, nan], [1, 1, 1, nan]])
    for dtype in floats:
        actual = extremes(with_nans.to(dtype))
        torch.testing.assert_close(actual, expected.to(dtype), equal_nan=True)


@pytest.mark.parametrize("sizes", [(1, 3, 2), (2, 0, 1)], ids=str)
@accelerator.ranks(3)
def test_uneven_lists_need_only_the_ring(rank: int, sizes: tuple[int, ...]) -> None:
    """torch makes one broadcast or one reduce for each rank, in a single group of calls."""
    whole = torch.arange(float(sum(sizes)), device=accelerator.device())
    parts = list(whole.split(sizes))
    gathered = full(0, sum(sizes))
    summed = full(0, sizes[rank])
    calls_before = cuda_emulator.count_nccl_calls()

    dist.all_gather(list(gathered.split(sizes)), parts[rank])
    dist.reduce_scatter(summed, parts)

    assert torch.equal(gathered, whole)
    assert torch.equal(summed, 3 * parts[rank])
    assert cuda_emulator.count_nccl_calls() - calls_before == 2
    assert cuda_emulator.communicators() == [Communicator(3, True, 0, 0, RING, 2 * whole.nbytes)]


@accelerator.ranks(2)
def test_coalesced_collectives(rank: int) -> None:
    inputs = [full(rank + 1, 2), full(rank + 3, 4)]
    gathered = [full(0, 4), full(0, 8)]
    scattered = [full(0, 1), full(0, 2)]
    calls_before = cuda_emulator.count_nccl_calls()

    for collective, outputs in (
        (dist.all_gather_single, gathered),
        (dist.reduce_scatter_single, scattered),
    ):
        with _coalescing_manager():
            collective(outputs[0], inputs[0])
            collective(outputs[1], inputs[1])
    with _coalescing_manager():
        dist.all_reduce(inputs[0])
        dist.all_reduce(inputs[1])

    assert [x.tolist() for x in gathered] == [[1, 1, 2, 2], [3] * 4 + [4] * 4]
    assert [x.tolist() for x in scattered] == [[3], [7, 7]]
    assert [x.tolist() for x in inputs] == [[3, 3], [7] * 4]
    # The NCCL backend of torch 2.16 no longer puts them into one group of calls.
    expected_calls = 6 if torch.__version__ >= "2.15" else 3
    assert cuda_emulator.count_nccl_calls() - calls_before == expected_calls


@accelerator.ranks(3)
def test_all_to_all_with_sizes_connects_even_for_empty_chunks(rank: int) -> None:
    """Each rank sends ``peer`` elements to each peer, so rank 0 receives nothing."""
    received = full(-1, 3 * rank)
    dist.all_to_all_single(received, full(rank, 3), [rank] * 3, [0, 1, 2])
    assert received.tolist() == [0] * rank + [1] * rank + [2] * rank
    memory = 2 * (SEND_PEER + RECEIVE_PEER)
    assert cuda_emulator.communicators() == [Communicator(3, False, 2, 2, memory, 4 * (3 - rank))]


@accelerator.ranks(3)
def test_gather_and_scatter_connect_the_root_to_each_rank(rank: int) -> None:
    is_root = rank == 1
    parts = [full(-1) for _ in range(3)] if is_root else None
    dist.gather(full(rank), parts, dst=1)
    if is_root:
        assert cuda_emulator.communicators() == [Communicator(3, False, 0, 2, 2 * RECEIVE_PEER, 0)]
    else:
        assert cuda_emulator.communicators() == [Communicator(3, False, 1, 0, SEND_PEER, 8)]

    returned = full(-1)
    dist.scatter(returned, parts, src=1)
    assert returned.tolist() == [rank] * 2
    peers = 2 if is_root else 1
    memory = peers * (SEND_PEER + RECEIVE_PEER)
    expected = Communicator(3, False, peers, peers, memory, 8 * peers)
    assert cuda_emulator.communicators() == [expected]


@pytest.mark.parametrize("in_place", [False, True])
@accelerator.ranks(3)
def test_gather_into_one_tensor(rank: int, in_place: bool) -> None:
    whole = full(rank, 3)
    part = whole[rank : rank + 1] if in_place else full(rank, 1)
    output = whole if rank == 1 else None
    dist.gather_single(part, output, dst=1)  # type: ignore[attr-defined]  # New in torch 2.14.
    assert whole.tolist() == ([0, 1, 2] if rank == 1 else [rank] * 3)


@reports(r"mismatch: (?=.*message\(8 bytes\) on rank 0)(?=.*message\(4 bytes\) on rank 1)")
@accelerator.ranks(2)
def test_size_mismatch(rank: int) -> None:
    y = full(0, 2 - rank)
    post([full(1)], [y]).wait()
    assert y.isnan().any().item() == (rank == 1)


@reports(r"mismatch: (?=.*ncclAllReduce.*op=0)(?=.*ncclAllReduce.*op=2)")
@accelerator.ranks(2)
def test_different_collectives(rank: int) -> None:
    x = full(0)
    dist.all_reduce(x, dist.ReduceOp.MAX if rank else dist.ReduceOp.SUM)
    assert x.isnan().all()


@pytest.mark.slow
@reports(r"unmatched: ncclAllReduce\(2 x float32, op=0\) on rank 0")
@accelerator.ranks(2)
def test_collective_that_one_rank_skips(rank: int) -> None:
    dist.barrier()
    if rank == 0:
        assert is_stuck(lambda: dist.all_reduce(full(0)))


@reports(r"unmatched: message\(8 bytes\) on rank 0 from rank 1")
@accelerator.ranks(2)
def test_abort_leaves_no_valid_result(rank: int) -> None:
    connect()
    if rank == 0:
        y = full(0)
        post([], [y]).wait()
        assert dist.group.WORLD is not None
        dist.group.WORLD.abort()
        assert y.isnan().all()


@pytest.mark.slow
@accelerator.ranks(2)
def test_send_blocks_until_it_is_received() -> None:
    connect()
    x, y = full(0), full(0)
    works = [post([x], []), post([], [y])]
    assert is_stuck(works[1].wait)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("eager", "call"),
    [
        # From torch 2.15, the communicator is created eagerly even without device_id=.
        pytest.param(False, lambda: dist.all_reduce(full(0)), marks=reports(".*(Init|Connect)")),
        pytest.param(True, lambda: dist.all_reduce(full(0)), marks=reports(".*ConnectCollectives")),
        pytest.param(True, lambda: post([full(0)], []), marks=reports(".*Connect(Send|Receiv)er")),
        pytest.param(
            True,
            lambda: dist.new_group([0], use_local_synchronization=True),
            marks=reports(".*ncclCommSplit"),
        ),
    ],
    ids=["first operation", "first collective", "first message", "new_group"],
)
@accelerator.ranks(2, group=False)
def test_setup_needs_the_other_ranks(rank: int, eager: bool, call: Callable[[], object]) -> None:
    accelerator.init_process_group(eager=eager)
    if rank == 0:
        assert is_stuck(call)


@pytest.mark.slow
@reports("unmatched: Con(nect|firm)")
@accelerator.ranks(3)
def test_batch_connects_all_of_its_peers_together(rank: int) -> None:
    """Rank 1 can't connect to rank 0, because rank 0's batch also has a message for rank 2."""
    if rank == 0:
        batch = [dist.P2POp(dist.isend, full(0), peer) for peer in (1, 2)]
        assert is_stuck(lambda: dist.batch_isend_irecv(batch))
    elif rank == 1:
        assert is_stuck(lambda: post([], [full(0)]))


@pytest.mark.slow
@reports("unmatched: ncclCommDestroy")
@pytest.mark.parametrize("fate", ["idles", "aborts", "exits"])
@accelerator.ranks(2)
def test_destroy_waits_for_the_other_ranks_on_the_node(rank: int, fate: str) -> None:
    if rank == 0:
        assert is_stuck(dist.destroy_process_group)
    elif fate == "aborts":
        dist.distributed_c10d._abort_process_group()
    elif fate == "exits":
        os._exit(0)


@accelerator.ranks(4, group=False)
def test_destroy_does_not_wait_for_other_nodes(rank: int) -> None:
    node = rank // 2
    os.environ[cuda_emulator.MACHINE_VARIABLE] = str(node)
    accelerator.init_process_group()
    if node == 0:
        dist.destroy_process_group()


@pytest.mark.slow
@reports("unmatched: ncclAllReduce")
@accelerator.ranks(2)
def test_abort_waits_for_the_kernels_of_other_communicators(rank: int) -> None:
    other: Any = dist.new_group()
    connect()
    if rank == 0:
        dist.all_reduce(full(0), async_op=True)
        aborting = threading.Thread(target=other.abort, daemon=True)
        aborting.start()
        aborting.join(2)
        assert aborting.is_alive()


@pytest.mark.slow
@accelerator.ranks(2)
def test_only_the_first_collective_of_each_kind_blocks_the_host(rank: int, tmp_path: Path) -> None:
    x = full(1)
    collectives: dict[str, Callable[[], dist.Work]] = {
        "all_reduce": lambda: dist.all_reduce(x, async_op=True),
        "broadcast": lambda: dist.broadcast(x, 0, async_op=True),
        "reduce": lambda: dist.reduce(x, 0, async_op=True),
        "all_gather": lambda: dist.all_gather_single(x, x[rank : rank + 1], async_op=True),
        "reduce_scatter": lambda: dist.reduce_scatter_single(x[rank : rank + 1], x, async_op=True),
    }
    for name, start in collectives.items():
        arrived = tmp_path / f"{name} arrived"
        returned = tmp_path / f"{name} returned"
        if rank == 0:
            first = start()
            assert arrived.exists(), name
            second = start()
            returned.touch()
        else:
            time.sleep(0.3)
            arrived.touch()
            first = start()
            wait_for(returned)  # This deadlocks if the second call blocks the host of rank 0.
            second = start()
        first.wait()
        second.wait()
        torch.cuda.synchronize()


@accelerator.ranks(2, group=False)
def test_two_ranks_cannot_share_a_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_RANK", "0")
    with pytest.raises(RuntimeError, match="invalid usage"):
        accelerator.init_process_group()


@pytest.mark.parametrize("serial", [False, True])
@accelerator.ranks(2)
def test_opposite_orders_deadlock_with_one_kernel_at_a_time(
    rank: int, serial: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = [dist.new_group(), dist.new_group()]
    for group in groups:
        dist.barrier(group)
    monkeypatch.setenv(cuda_emulator.SERIAL_VARIABLE, str(int(serial)))
    buffers = [full(1), full(1)]
    works = [dist.all_reduce(buffers[i], group=groups[i], async_op=True) for i in (rank, 1 - rank)]
    for work in works:
        work.wait()
    assert is_stuck(torch.cuda.synchronize) if serial else buffers[0].tolist() == [2, 2]


# ---- Connections, traffic and the limit on memory ------------------------------------------------


@accelerator.ranks(3)
def test_connections_are_made_once_and_at_their_first_use(rank: int) -> None:
    def shift(distance: int) -> None:
        send = dist.P2POp(dist.isend, full(0), (rank + distance) % 3)
        receive = dist.P2POp(dist.irecv, full(0), (rank - distance) % 3)
        for work in dist.batch_isend_irecv([send, receive]):
            work.wait()

    shift(0)
    assert cuda_emulator.communicators() == [Communicator(3, False, 0, 0, 0, 0)]
    shift(1)
    shift(1)
    memory = SEND_PEER + RECEIVE_PEER
    assert cuda_emulator.communicators() == [Communicator(3, False, 1, 1, memory, 16)]
    dist.broadcast(full(0), 0)
    dist.reduce(full(0), 0)
    assert cuda_emulator.communicators() == [Communicator(3, True, 1, 1, memory + RING, 32)]


@accelerator.ranks(3)
def test_receives_in_a_batch_progress_independently(rank: int) -> None:
    def run(function: Callable[..., Any], x: Tensor, peer: int) -> None:
        for work in dist.batch_isend_irecv([dist.P2POp(function, x, peer)]):
            work.wait()

    # Connect every pair first, because a batch's connections aren't independent.
    dist.all_to_all_single(*torch.zeros(2, 3, device=accelerator.device()))
    first, second = full(rank), full(rank)
    # Rank 0's message is only sent after rank 2 has accepted rank 1's, which it lists second.
    if rank == 0:
        run(dist.irecv, first, 1)
        run(dist.isend, second, 2)
    elif rank == 1:
        run(dist.isend, first, 2)
        run(dist.isend, second, 0)
    else:
        receives = [dist.P2POp(dist.irecv, first, 0), dist.P2POp(dist.irecv, second, 1)]
        for work in dist.batch_isend_irecv(receives):
            work.wait()
    assert [first[0].item(), second[0].item()] == [[1, 0], [1, 1], [0, 1]][rank]


@accelerator.ranks(1, 3)
def test_bytes_moved_match_the_ring_algorithm(world_size: int) -> None:
    def moved(collective: Callable[..., object], *arguments: object) -> int:
        (before,) = cuda_emulator.communicators()
        collective(*arguments)
        (after,) = cuda_emulator.communicators()
        return after.bytes_moved - before.bytes_moved

    part = full(0, 5, torch.bfloat16)
    whole = part.repeat(world_size)
    of_others = whole.nbytes - part.nbytes
    assert moved(dist.all_gather_single, whole, part) == of_others
    assert moved(dist.reduce_scatter_single, part, whole) == of_others
    assert moved(dist.all_to_all_single, whole.clone(), whole) == of_others
    assert moved(dist.all_reduce, whole) == 2 * of_others
    for collective in (dist.broadcast, dist.reduce):
        assert moved(collective, whole, 0) == (whole.nbytes if world_size > 1 else 0)


@accelerator.ranks(2)
def test_each_replay_moves_bytes_and_the_capture_does_not() -> None:
    x = full(0)
    dist.all_reduce(x)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        dist.all_reduce(x)
    for calls in (1, 2, 3):
        assert cuda_emulator.communicators()[0].bytes_moved == calls * x.nbytes
        graph.replay()


@pytest.mark.parametrize("end", ["destroy", "abort"])
@accelerator.ranks(3)
def test_communicators_hold_memory_until_they_end(rank: int, end: str) -> None:
    pair = dist.new_group([0, 1])
    if rank == 2:
        assert [communicator.size for communicator in cuda_emulator.communicators()] == [3]
        return
    x = full(0)
    free_before, _ = torch.cuda.mem_get_info()
    dist.all_reduce(x, group=pair)
    torch.cuda.synchronize()
    assert [communicator.size for communicator in cuda_emulator.communicators()] == [3, 2]
    assert torch.cuda.mem_get_info()[0] == free_before - RING

    if end == "abort":
        pair.abort()
    else:
        dist.destroy_process_group(pair)
    assert [communicator.size for communicator in cuda_emulator.communicators()] == [3]
    assert torch.cuda.mem_get_info()[0] == free_before


@accelerator.ranks(1, group=False)
def test_limit_makes_torch_run_out_of_memory() -> None:
    def allocate(device: int = 1) -> Tensor:
        return torch.empty(20 * MIB, dtype=torch.uint8, device=torch.device("cuda", device))

    torch.cuda.set_device(1)
    tensors = [allocate()]
    cuda_emulator.leave_free(30 * MIB)
    tensors.append(allocate())
    assert torch.cuda.mem_get_info()[0] == 10 * MIB
    with pytest.raises(torch.OutOfMemoryError, match=r"10\.00 MiB is free"):
        allocate()
    allocate(device=0)

    tensors.clear()
    torch.cuda.empty_cache()
    assert torch.cuda.mem_get_info()[0] == 50 * MIB


@accelerator.ranks(2)
def test_limit_makes_a_new_connection_fail() -> None:
    x, y = full(1), full(0)
    cuda_emulator.leave_free(RING)
    dist.all_reduce(x)
    dist.all_reduce(x)
    assert x.tolist() == [4, 4]
    with pytest.raises(RuntimeError, match="unhandled cuda error"):
        dist.all_to_all_single(y, x)


# ---- CUDA graphs ---------------------------------------------------------------------------------


@accelerator.ranks(2)
def test_capture_executes_nothing_and_replay_repeats_it(rank: int) -> None:
    connect()
    x = full(rank)
    received = full(-1)
    scale = torch.tensor(2.0)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        assert torch.cuda.is_current_stream_capturing()
        x.add_(10)
        post([x * scale], [received]).wait()
    assert x.tolist() == [rank] * 2
    assert received.tolist() == [-1] * 2

    scale.zero_()  # The graph has kept the value of this CPU scalar.
    for replays in (1, 2):
        graph.replay()
        assert received.tolist() == [2 * (1 - rank + 10 * replays)] * 2


def fork_without_joining(x: Tensor) -> None:
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.add_(1)


FORBIDDEN_IN_CAPTURE: dict[str, Callable[[Tensor], object]] = {
    "item": lambda x: x[0].item(),
    "nonzero": Tensor.nonzero,
    "synchronize": lambda _: torch.cuda.synchronize(),
    "pageable copy": lambda x: x.copy_(torch.ones(2), non_blocking=True),
    "uncaptured event": lambda _: torch.cuda.current_stream().wait_stream(
        torch.cuda.default_stream()
    ),
    "unjoined stream": fork_without_joining,
}


@pytest.mark.filterwarnings("ignore")  # torch warns when it cleans up after the failure.
@pytest.mark.parametrize("mistake", FORBIDDEN_IN_CAPTURE)
@accelerator.ranks(1, group=False)
def test_mistakes_fail_a_capture(mistake: str) -> None:
    x = full(1)
    with pytest.raises(RuntimeError, match=r"captur"), torch.cuda.graph(torch.cuda.CUDAGraph()):
        FORBIDDEN_IN_CAPTURE[mistake](x)


@reports("race on device 0: aten::mul_? writes on stream .* what aten::add_? writes")
@accelerator.ranks(1, group=False)
def test_replay_reports_a_race_within_the_graph() -> None:
    x = full(1)
    side = torch.cuda.Stream()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            x.add_(1)
        x.mul_(2)
        torch.cuda.current_stream().wait_stream(side)
    graph.replay()


# ---- A report fails the job ----------------------------------------------------------------------

RACE = """
import torch
x = torch.ones(1, device="cuda")
with torch.cuda.stream(torch.cuda.Stream()):
    print(x.item())
"""


@pytest.mark.slow
def test_race_fails_a_command_that_succeeds() -> None:
    command = [sys.executable, "-m", "tests.support.cuda_emulator", "python", "-c", RACE]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (1, "1.0\n")
    assert "emulator: race on device 0" in result.stderr


@pytest.mark.slow
def test_reports_and_skips_fail_a_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(f"""
        import pytest
        from tests.support import accelerator

        @accelerator.ranks(1, group=False)
        def test_race():
            exec({RACE!r})

        @pytest.mark.reports("race")
        @accelerator.ranks(1, group=False)
        def test_missing_report():
            pass

        @accelerator.ranks(1, group=False)
        def test_skip():
            pytest.skip()

        @accelerator.ranks(1, group=False)
        def test_correct():
            pass

        def test_skip_on_cpus():
            pytest.skip()
    """)
    plugins = ["-p", "tests.support.plugin", "-p", "tests.support.accelerator"]
    search_path = f"pythonpath={shlex.quote(str(ROOT))}"
    result = pytester.runpytest_subprocess(*plugins, "-o", search_path, timeout=200)
    result.assert_outcomes(failed=3, passed=1, skipped=1)
