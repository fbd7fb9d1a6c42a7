"""Memory and time of a language model's training step on a long sequence, with context_parallel."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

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
MAX_PLAIN_SEQ_LEN = 8192  # Twice as many tokens would take 10 GiB and two more minutes.
LABELS = {
    "plain": "plain loss",
    "chunked": "chunked loss",
    "ring": '`method="ring"`',
    "ulysses": '`method="ulysses"`',
}


class Job(NamedTuple):
    """A training step. ``method`` is that of ``context_parallel``, or "plain" or "chunked"."""

    method: Any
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
        context_parallel(model, exchange, method=job.method, fused_loss=True)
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


def _measure_attention() -> list[tuple[float, float]]:
    """Return the wall and CPU time of ring attention's forward and backward pass, in seconds."""
    exchange, times = Exchange(Ring, RawDDPAdapter()), []
    positions = zigzag(torch.arange(ATTENTION_SEQ_LEN)[None], exchange.rank, exchange.size, dim=1)
    for length in (None, None, *DOCUMENT_LENGTHS):  # The first call is a warm-up.
        ids = None if length is None else positions // length
        q, k, v = torch.randn(3, 1, 3, positions.size(1), 64, requires_grad=True)
        dist.barrier()
        wall, cpu = time.perf_counter(), time.process_time()
        output = ring_attention(q, k, v, exchange, is_causal=True, zigzag=True, document_ids=ids)
        output.sum().backward()
        times.append((time.perf_counter() - wall, time.process_time() - cpu))
    return times[1:]


def _timed_jobs() -> list[Job]:
    """Return the rows of the table."""
    jobs = []
    for seq_len in SEQ_LENS:
        jobs += [Job("plain", 1, seq_len)] * (seq_len <= MAX_PLAIN_SEQ_LEN)
        jobs += [Job("chunked", 1, seq_len), *(Job("ring", n, seq_len) for n in RANKS)]
        jobs += [Job("ulysses", 2, seq_len)] * (seq_len == SEQ_LENS[0])
    return jobs


def _measure_steps() -> dict[Job, Result]:
    results = {job: measure(job) for job in _timed_jobs()}
    # Of these, only the memory is reported, so two can run at once.
    lengths = {seq_len // n for seq_len in SEQ_LENS for n in RANKS}
    others = [
        Job(method, 1, seq_len)
        for seq_len in sorted(lengths - {*SEQ_LENS}, reverse=True)
        for method in ("plain", "chunked")
    ]
    with ThreadPoolExecutor(2) as pool:
        return results | dict(zip(others, pool.map(measure, others), strict=True))


def _step_table(results: dict[Job, Result]) -> str:
    rows = []
    for job in _timed_jobs():
        result, best = results[job], results[Job("chunked", 1, job.seq_len)]
        share = results[Job("chunked", 1, job.seq_len // job.ranks)].memory
        memory = f"{result.memory:,.0f} ({result.memory / best.memory:.2f}x)"
        ideal = f"{share:,.0f} ({result.memory / share:.2f}x)" if job.ranks > 1 else ""
        times = _with_ratios(result[1:], best[1:])
        rows.append([f"{job.seq_len:,}", LABELS[job.method], str(job.ranks), memory, ideal, *times])
    header = ["tokens", "method", "ranks", "memory per rank (MiB)", "chunked at 1/n (MiB)"]
    return format_table([*header, "time (s)", "CPU time (s)"], rows)


def _with_ratios(times: Sequence[float], baselines: Sequence[float]) -> list[str]:
    pairs = zip(times, baselines, strict=True)
    return [f"{x:.{1 if x > 5 else 2}f} ({x / baseline:.2f}x)" for x, baseline in pairs]


def _attention_table() -> str:
    times = torch.tensor(run_ranks(2, _measure_attention)).amax(0).tolist()
    names = ["unpacked", *(f"documents of {length:,} tokens" for length in DOCUMENT_LENGTHS)]
    rows = [[name, *_with_ratios(x, times[0])] for name, x in zip(names, times, strict=True)]
    return format_table(["sequence", "time (s)", "CPU time (s)"], rows)


def _plot(results: dict[Job, Result]) -> None:
    from matplotlib.figure import Figure  # Imported here because the ranks do not need it.

    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    for method, ranks, color, style in [
        ("plain", 1, ORANGE, "o--"),
        ("chunked", 1, ORANGE, "o-"),
        ("ring", 2, BLUE, "s--"),
        ("ring", 4, BLUE, "s-"),
    ]:
        jobs = sorted(job for job in results if job[:2] == (method, ranks))
        label = f"{ranks} ranks, fused loss" if ranks > 1 else f"1 process, {LABELS[method]}"
        lengths, memory = [job.seq_len for job in jobs], [results[job].memory for job in jobs]
        axes.plot(lengths, memory, style, color=color, markersize=4, label=label)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.set(xlabel="tokens in the sequence", ylabel="MiB that a step adds per rank")
    axes.legend(frameon=False, handlelength=3)
    save_plot(figure, "context.svg")


def report() -> str:
    """Plot the memory per rank, and return tables that compare the ranks with one process."""
    # glibc otherwise keeps freed tensors of up to 32 MiB, which would count as memory in use.
    with patch.dict(os.environ, MALLOC_MMAP_THRESHOLD_=str(2**20)):
        results = _measure_steps()
    _plot(results)
    return (
        "One forward and backward pass in float32, with activation checkpointing. The model has 2"
        " of the 30 layers of SmolLM2-135M, its real vocabulary of 49,152 tokens, and random"
        " weights. Memory is the peak that the step adds to the weights and their gradients, with"
        " glibc set to return freed tensors to the system, which slows all rows somewhat. The"
        " ranks use `fused_loss=True` and DDP, are single-threaded, and share"
        f" {os.cpu_count()} cores.\n\n"
        "The baseline is a single process that computes the loss with"
        f" `F.linear_cross_entropy` in chunks of {CHUNK_SIZE} tokens. Ratios compare with it at the"
        ' same length, except under "chunked at 1/n". That column gives its memory for as many'
        " tokens as one rank holds, and how many times that much the rank needs. The plain process"
        f" is run up to {MAX_PLAIN_SEQ_LEN:,} tokens. Ulysses attention cannot divide this model's"
        " 9 heads evenly between 2 ranks.\n\n"
        f"{_step_table(results)}\n\n"
        "![Memory per rank against sequence length](images/context.svg)\n\n"
        "Ring attention skips the blocks between packed documents. This is its forward and backward"
        f" pass on 2 ranks, for {ATTENTION_SEQ_LEN:,} tokens and 3 heads:\n\n{_attention_table()}"
    )


if __name__ == "__main__":
    print(report())
