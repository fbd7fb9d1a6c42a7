"""Times a pipeline with the 1F1B schedule, where each call involves only two adjacent stages."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from collectives import Exchange, Ring

from ..baselines.messages import post, wait_for
from ..harness import Times, run_ranks
from .exchange import Job, format_results, measure

STAGES = 4
MICROBATCHES = 8
KIB = 64
FORWARD_SECONDS = 0.008
BACKWARD_SECONDS = 2 * FORWARD_SECONDS
JITTER = 0.2

# Sends a tensor between (source, destination) pairs and returns what this rank received.
Permute = Callable[[Tensor, list[tuple[int, int]]], Tensor]


def permute_by_hand(x: Tensor, pairs: list[tuple[int, int]]) -> Tensor:
    """Post the sends and receives together and wait for them, as Megatron does."""
    rank = dist.get_rank()
    received = torch.empty_like(x)
    sends = [(dst, x) for src, dst in pairs if src == rank]
    receives = [(src, received) for src, dst in pairs if dst == rank]
    wait_for(post(sends=sends, receives=receives))
    return received


def one_forward_one_backward(permute: Permute, microbatches: Tensor) -> list[Tensor]:
    """Run Megatron's schedule on this stage and return the result of every pass."""
    stage = dist.get_rank()
    generator = random.Random(stage)  # Every implementation gets the same sleep durations.
    placeholder = microbatches[0]
    results = []

    def compute(x: Tensor, seconds: float) -> Tensor:
        time.sleep(seconds * generator.uniform(1 - JITTER, 1 + JITTER))
        results.append(2 * x + stage)
        return results[-1]

    def send_recv(peer: int, x: Tensor | None = None, *, receives: bool) -> Tensor:
        pairs = []
        if x is not None:
            pairs.append((stage, peer))
        if receives:
            pairs.append((peer, stage))
        return permute(placeholder if x is None else x, sorted(pairs))

    is_first = stage == 0
    is_last = stage == STAGES - 1
    warm_up = STAGES - 1 - stage
    gradient = None  # The gradient that the previous stage is waiting for.
    # Each tick runs a forward pass, then the backward pass for the microbatch from `warm_up` ticks
    # ago.
    for tick in range(MICROBATCHES + warm_up):
        output = None
        if tick < MICROBATCHES:
            x = microbatches[tick] if is_first else send_recv(stage - 1, gradient, receives=True)
            output = compute(x, FORWARD_SECONDS)
        elif not is_first:
            send_recv(stage - 1, gradient, receives=False)

        if tick < warm_up:
            send_recv(stage + 1, output, receives=False)
        else:
            incoming = results[-1] if is_last else send_recv(stage + 1, output, receives=True)
            gradient = compute(incoming, BACKWARD_SECONDS)
    if not is_first:
        send_recv(stage - 1, gradient, receives=False)
    return results


def measure_pipeline() -> dict[str, Times]:
    """Time the schedule on this rank."""
    microbatches = torch.randn(MICROBATCHES, KIB * 1024 // torch.float32.itemsize)

    def ours(exchange: Exchange) -> object:
        return one_forward_one_backward(exchange.permute, microbatches)

    baseline = partial(one_forward_one_backward, permute_by_hand, microbatches)
    return measure(Ring(STAGES), [Job(f"1F1B on {STAGES} stages", baseline, ours)])


def report() -> str:
    """Run the pipeline and return a description and the results table."""
    table = format_results(run_ranks(STAGES, measure_pipeline)[0])
    return (
        f"The next table times one pipeline step in a custom training loop, with {MICROBATCHES}"
        f" microbatches of {KIB} KiB each. We simulate the forward and backward passes by sleeping"
        f" for {1000 * FORWARD_SECONDS:g} and {1000 * BACKWARD_SECONDS:g} ms (±{JITTER:.0%}). Each"
        " `exchange.permute` call involves just two adjacent stages and handles both directions."
        " The baseline posts the same messages directly on gloo, starting with the"
        f" receive.\n\n{table}"
    )
