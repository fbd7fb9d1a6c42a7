"""Measures the host's time per call on real NCCL, using two ranks that may share one GPU."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import Literal, cast

import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

from ..baselines import by_hand
from ..harness import check_agreement, device, dtype, fits, format_table, is_tiny, launch
from .host_jobs import JOBS, Step, Steps

RANKS = 2

_ROUNDS = 5
_CALLS_PER_ROUND = 8  # Few enough that the host never waits for room in the GPU's queue.
_TIMEOUT = 120.0


def _all_gather(shapes: Literal["discover", "same"], exchange: Exchange) -> Steps:
    x = torch.randn(16, 128, device=device(), dtype=dtype(), requires_grad=True)
    grad = torch.randn(RANKS * len(x), 128, device=device(), dtype=dtype())

    def step(gather: Callable[[Tensor], Tensor]) -> Sequence[Tensor]:
        x.grad = None
        gathered = gather(x)
        # With torch.autograd.grad, we'd also time a check that training steps don't run.
        gathered.backward(grad)
        return [gathered, cast("Tensor", x.grad)]

    def ours(x: Tensor) -> Tensor:
        return exchange.all_gather(x, shapes=shapes)

    return Steps(partial(step, ours), partial(step, by_hand.AllGather.apply))


def _all_reduce(exchange: Exchange) -> Steps:
    x = torch.ones((), device=device())

    def rival() -> Sequence[Tensor]:
        total = x.clone()  # Ours leaves its input unchanged too.
        dist.all_reduce(total)
        return [total]

    return Steps(lambda: [exchange.all_reduce(x)], rival)


_CALLS: dict[str, Callable[[Exchange], Steps]] = {
    "`exchange`, 4 KiB": JOBS["exchange_backward"].prepare,
    "`all_gather`, 4 KiB": partial(_all_gather, "discover"),
    '`all_gather(shapes="same")`, 4 KiB': partial(_all_gather, "same"),
    "`all_reduce`, one number, forward only": _all_reduce,
    "`ClipLoss`": JOBS["clip"].prepare,
    '`ring_attention(shapes="same")`, causal zigzag': JOBS["attention"].prepare,
}


def _time_calls(step: Step) -> list[float]:
    """Return the host's seconds for each of a few calls, starting with an idle GPU."""
    torch.cuda.synchronize()
    dist.barrier()
    step()  # An untimed call absorbs the skew between ranks.
    times = []
    for _ in range(1 if is_tiny() else _CALLS_PER_ROUND):
        start = time.perf_counter()
        step()
        times.append(time.perf_counter() - start)
    return times


def _measure_row(title: str, steps: Steps) -> list[str]:
    check_agreement(title, steps.ours(), steps.by_hand())
    our_times = []
    rival_times = []
    for _ in range(1 if is_tiny() else _ROUNDS):
        our_times += _time_calls(steps.ours)
        rival_times += _time_calls(steps.by_hand)
    ours = median(our_times) * 1e6
    rival = median(rival_times) * 1e6
    return [title, f"{ours:,.0f}", f"{rival:,.0f}", f"{ours / rival:.2f}x"]


def _measure_rows() -> list[list[str]]:
    torch.manual_seed(0)
    exchange = Exchange(Ring, RawDDPAdapter(device=device()))
    rows = []
    for title, prepare in _CALLS.items():
        row = _measure_row(title, prepare(exchange))
        if exchange.rank == 0:
            print(" | ".join(row), flush=True)
        rows.append(row)
    return rows


def _use_own_gpu(rank: int) -> None:
    torch.cuda.set_device(rank)


def _share_first_gpu(rank: int) -> None:
    # NCCL only rejects two ranks on one GPU if they're also on the same host.
    os.environ["NCCL_HOSTID"] = f"rank-{rank}"
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    os.environ["NCCL_IB_DISABLE"] = "1"
    torch.cuda.set_device(0)


def report() -> str:
    """Return a table of the host's time per call."""
    description = (
        f"This table shows the host's median time per call on the first of {RANKS} NCCL ranks,"
        " including the backward pass. It doesn't include waiting for the GPU. The hand-written"
        " code returns the same results, but assumes equal shapes and checks nothing."
    )
    prepare = _use_own_gpu
    if not fits(RANKS):
        prepare = _share_first_gpu
        description += " **The ranks shared one GPU,** and NCCL connected them through sockets."
    rows, _ = launch(
        RANKS, _measure_rows, (), prepare=prepare, start_method="spawn", timeout=_TIMEOUT
    )
    table = format_table(["call", "ours (µs)", "by hand (µs)", "ratio"], rows)
    return f"{description}\n\n{table}"
