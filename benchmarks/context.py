"""Memory and time of a language model's training step on a long sequence, with context_parallel."""

from __future__ import annotations

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import linear_cross_entropy
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ring_attention, zigzag
from collectives.parallel import context_parallel

from .harness import BLUE, ORANGE, format_table, run_ranks, save_plot

SEQ_LENS = (4096, 16384)
RANKS = (2, 4)
ATTENTION_SEQ_LEN = 8192
DOCUMENT_LENGTHS = (3000, 50)
CHUNK_SIZE = 256


class Job(NamedTuple):
    """A training step. ``method`` is "plain" or "chunked" for one process without the library."""

    method: str
    ranks: int
    seq_len: int


class Result(NamedTuple):
    """The peak memory that a step adds in MiB, and its times in seconds, on the worst rank."""

    memory: float
    time: float
    cpu_time: float


def _memory_mib(field: str) -> float:
    """Return the current (VmRSS) or peak (VmHWM) resident memory of this process on Linux."""
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def _make_model() -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        num_hidden_layers=2,
        vocab_size=49152,
        hidden_size=576,
        intermediate_size=1536,
        num_attention_heads=9,
        num_key_value_heads=3,
        max_position_embeddings=max(SEQ_LENS),
        tie_word_embeddings=True,
        use_cache=False,
    )
    torch.manual_seed(0)
    model: Any = LlamaForCausalLM(config)
    model.activation_checkpointing_enable()
    return model


def _measure_step(job: Job) -> Result:
    model = _make_model()
    if job.ranks > 1:
        exchange = Exchange(Ring, RawDDPAdapter())
        context_parallel(model, exchange, fused_loss=True)
        model = DistributedDataParallel(model)

    def loss(tokens: Tensor) -> Any:
        if job.method != "chunked":
            return model(input_ids=tokens, labels=tokens).loss
        hidden = model.model(input_ids=tokens).last_hidden_state[0, :-1]
        options = nn.LinearCrossEntropyOptions(batch_chunk_size=CHUNK_SIZE)
        return linear_cross_entropy(hidden, model.lm_head.weight, tokens[0, 1:], options=options)

    tokens = torch.randint(49152, (1, job.seq_len))
    for _ in range(2):  # Allocate the gradients. DDP rebuilds its buckets in the second step.
        loss(tokens[:, :16]).backward()
    dist.barrier()
    Path("/proc/self/clear_refs").write_text("5")  # Forget the peak of the steps above.
    memory, wall, cpu = _memory_mib("VmRSS"), time.perf_counter(), time.process_time()
    loss(tokens).backward()
    wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
    return Result(_memory_mib("VmHWM") - memory, wall, cpu)


def measure(job: Job) -> Result:
    """Run a job in new processes, whose allocators hold nothing from other jobs."""
    return Result(*map(max, zip(*run_ranks(job.ranks, _measure_step, job), strict=True)))


def _measure_attention(exchange: Exchange, document_length: int | None) -> list[float]:
    """Return the wall and CPU time of ring attention's forward and backward pass, in seconds."""
    positions = zigzag(torch.arange(ATTENTION_SEQ_LEN)[None], exchange.rank, exchange.size, dim=1)
    ids = None if document_length is None else positions // document_length
    q, k, v = torch.randn(3, 1, 3, positions.size(1), 64, requires_grad=True)
    dist.barrier()
    wall, cpu = time.perf_counter(), time.process_time()
    output = ring_attention(q, k, v, exchange, is_causal=True, zigzag=True, document_ids=ids)
    output.sum().backward()
    return [time.perf_counter() - wall, time.process_time() - cpu]


def _measure(num_layers: int) -> list[float]:
    exchange = Exchange(Ring, RawDDPAdapter())
    results = _measure_step(exchange, num_layers)
    if exchange.size == 2:
        for length in (None, *DOCUMENT_LENGTHS):
            results += _measure_attention(exchange, length)
    return results


def _cells(values: torch.Tensor, baseline: torch.Tensor) -> list[str]:
    return [
        f"{x:,.{0 if x > 99 else 2}f} ({x / y:.2f}x)"
        for x, y in zip(values.tolist(), baseline.tolist(), strict=True)
    ]


def report(num_layers: int = 2) -> str:
    """Return a Markdown table that compares 2 and 4 ranks with the unconverted model."""
    results = {n: torch.tensor(run_ranks(n, _measure, num_layers)).amax(0) for n in (1, 2, 4)}
    rows = [["training step", str(n), *_cells(x[:3], results[1])] for n, x in results.items()]
    attention = results[2][3:].view(-1, 2)
    names = ["unpacked", *(f"documents of {length:,} tokens" for length in DOCUMENT_LENGTHS)]
    for name, times in zip(names, attention, strict=True):
        rows.append([f"attention, {name}", "2", "", *_cells(times, attention[0])])
    header = ["workload", "ranks", "memory added per rank (MiB)", "time (s)", "CPU time (s)"]
    return (
        f"One forward and backward pass on {SEQ_LEN:,} tokens in float32. To keep the run short,"
        f" the model has {num_layers} of the 30 layers of SmolLM2-135M, the same fraction of its"
        " vocabulary, and random weights. The attention rows use 3 heads. The ranks are"
        f" single-threaded, use DDP, and share {os.cpu_count()} cores.\n\n"
        + format_table(header, rows)
    )


if __name__ == "__main__":
    print(report())
