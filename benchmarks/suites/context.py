"""Measures the memory and time of a long-sequence LM training step with context_parallel."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.functional import linear_cross_entropy
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ring_attention, zigzag
from collectives.parallel import context_parallel

from ..harness import (
    BLUE,
    MIB,
    ORANGE,
    Cost,
    device,
    dtype,
    fits,
    format_memory,
    format_table,
    format_times,
    host_time_label,
    is_tiny,
    measure_cost,
    on_gpus,
    run_ranks,
    save_plot,
    worst,
)

if TYPE_CHECKING:
    from transformers import LlamaForCausalLM

# "plain" and "chunked" run in a single process. The others are context_parallel methods.
Method = Literal["plain", "chunked", "ring", "ulysses"]
LABELS: dict[Method, str] = {
    "plain": "plain loss",
    "chunked": "chunked loss",
    "ring": '`method="ring"`',
    "ulysses": '`method="ulysses"`',
}
MAX_PLAIN_SEQ_LEN = 8192  # With twice as many tokens, the logits would take 10 GiB or more.


class Model(NamedTuple):
    """The dimensions of a Llama model. We only run two of its layers."""

    description: str
    vocab_size: int
    hidden_size: int
    intermediate_size: int
    heads: int
    key_heads: int


SMOLLM = Model(
    description="2 of the 30 layers of SmolLM2-135M",
    vocab_size=49152,
    hidden_size=576,
    intermediate_size=1536,
    heads=9,
    key_heads=3,
)
LLAMA = Model(
    description="2 of the 32 layers of Llama-3-8B",
    vocab_size=128256,
    hidden_size=4096,
    intermediate_size=14336,
    heads=32,
    key_heads=8,
)
TOY = Model(
    description="2 tiny layers",
    vocab_size=128,
    hidden_size=64,
    intermediate_size=64,
    heads=4,
    key_heads=2,
)


class Sizes(NamedTuple):
    """The problem sizes for the benchmark.

    Args:
        model: The model used for the first table.
        seq_lens: The sequence lengths to run that model on.
        world_sizes: The numbers of ranks to split each sequence across.
        chunk_size: How many tokens the baseline computes logits for at a time.
        attention_shape: The number of heads, number of tokens and head dimension for the second
            table.
        document_lengths: The lengths of the packed documents in the second table.
    """

    model: Model
    seq_lens: Sequence[int]
    world_sizes: Sequence[int]
    chunk_size: int
    attention_shape: tuple[int, int, int]
    document_lengths: Sequence[int]


CPU_SIZES = Sizes(
    model=SMOLLM,
    seq_lens=(4096, 16384),
    world_sizes=(2, 4),
    chunk_size=256,
    attention_shape=(3, 8192, 64),
    document_lengths=(3000, 50),
)
GPU_SIZES = Sizes(
    model=LLAMA,
    seq_lens=(8192, 32768),
    world_sizes=(2, 4, 8),
    chunk_size=2048,
    attention_shape=(32, 32768, 128),
    document_lengths=(3000, 256),
)
TINY_SIZES = Sizes(
    model=TOY,
    seq_lens=(64,),
    world_sizes=(2,),
    chunk_size=16,
    attention_shape=(2, 64, 16),
    document_lengths=(10,),
)


def _sizes() -> Sizes:
    if is_tiny():
        return TINY_SIZES
    if on_gpus():
        return GPU_SIZES
    return CPU_SIZES


# ---- A training step -----------------------------------------------------------------------------


class Job(NamedTuple):
    """The configuration of one training step to measure."""

    method: Method
    ranks: int
    seq_len: int

    def baseline(self) -> Job:
        """Return the best single-process job for the full sequence."""
        return Job("chunked", ranks=1, seq_len=self.seq_len)

    def share(self) -> Job:
        """Return the single-process job for just one rank's share of the tokens."""
        return Job("chunked", ranks=1, seq_len=self.seq_len // self.ranks)


def _make_model() -> LlamaForCausalLM:
    from transformers import AutoModelForCausalLM, LlamaConfig

    sizes = _sizes()
    config = LlamaConfig(
        num_hidden_layers=2,
        vocab_size=sizes.model.vocab_size,
        hidden_size=sizes.model.hidden_size,
        intermediate_size=sizes.model.intermediate_size,
        num_attention_heads=sizes.model.heads,
        num_key_value_heads=sizes.model.key_heads,
        max_position_embeddings=max(sizes.seq_lens),
        tie_word_embeddings=True,
        use_cache=False,
    )
    torch.manual_seed(0)
    build: Callable[..., LlamaForCausalLM] = AutoModelForCausalLM.from_config
    with device():
        model = build(config, dtype=dtype())
    model.activation_checkpointing_enable()
    return model


def _builtin_loss(model: nn.Module, tokens: Tensor) -> Tensor:
    loss: Tensor = model(input_ids=tokens, labels=tokens).loss
    return loss


def _chunked_loss(model: LlamaForCausalLM, tokens: Tensor) -> Tensor:
    hidden = model.model(input_ids=tokens).last_hidden_state
    options = nn.LinearCrossEntropyOptions(batch_chunk_size=_sizes().chunk_size)
    targets = tokens[0, 1:]
    return linear_cross_entropy(hidden[0, :-1], model.lm_head.weight, targets, options=options)


def _measure_step(job: Job) -> Cost:
    model = _make_model()
    if job.method == "plain":
        loss = partial(_builtin_loss, model)
    elif job.method == "chunked":
        loss = partial(_chunked_loss, model)
    else:
        exchange = Exchange(Ring, RawDDPAdapter())
        context_parallel(model, exchange, method=job.method, fused_loss=True)
        loss = partial(_builtin_loss, DistributedDataParallel(model))

    tokens = torch.randint(_sizes().model.vocab_size, (1, job.seq_len)).to(device())
    for _ in range(2):  # Allocate the gradients. DDP rebuilds its buckets in the second step.
        loss(tokens[:, :16]).backward()
    return measure_cost(lambda: loss(tokens).backward())


def measure(job: Job) -> Cost:
    """Run a job in fresh processes, so that memory cached by other jobs can't affect the result."""
    return worst(run_ranks(job.ranks, _measure_step, job, equalize=False))


def _timed_jobs() -> list[Job]:
    """Return one job for each row of the table."""
    sizes = _sizes()
    world_sizes = list(filter(fits, sizes.world_sizes))
    jobs = []
    for seq_len in sizes.seq_lens:
        if seq_len <= MAX_PLAIN_SEQ_LEN:
            jobs.append(Job("plain", ranks=1, seq_len=seq_len))
        jobs.append(Job("chunked", ranks=1, seq_len=seq_len))
        jobs += [Job("ring", ranks, seq_len) for ranks in world_sizes]
        if on_gpus():  # On CPUs, these rows would take minutes.
            jobs += [Job("ulysses", ranks, seq_len) for ranks in world_sizes]
    return jobs


def _measure_steps() -> dict[Job, Cost]:
    """Measure every job in the table, plus single-process runs on one rank's share of tokens."""
    costs = {job: measure(job) for job in _timed_jobs()}
    shares = {job.share() for job in costs} - costs.keys()
    if on_gpus():
        return costs | {job: measure(job) for job in sorted(shares)}

    only_plotted = {job._replace(method="plain") for job in shares}
    others = sorted(shares | only_plotted, key=lambda job: job.seq_len, reverse=True)
    # We only report memory for these jobs, so it's fine to run two at a time.
    with ThreadPoolExecutor(2) as pool:
        costs.update(zip(others, pool.map(measure, others), strict=True))
    return costs


def _step_table(costs: Mapping[Job, Cost]) -> str:
    rows = []
    for job in _timed_jobs():
        cost = costs[job]
        baseline = costs[job.baseline()]
        ideal = ""
        if job.ranks > 1:
            share = costs[job.share()].memory
            ideal = f"{share:,.0f} ({cost.memory / share:.2f}x)"
        labels = [f"{job.seq_len:,}", LABELS[job.method], str(job.ranks)]
        memory = format_memory(cost, baseline)
        rows.append([*labels, memory, ideal, *format_times(cost, baseline)])
    header = ["tokens", "method", "ranks", "memory per rank (MiB)", "chunked at 1/n (MiB)"]
    return format_table([*header, "time", host_time_label()], rows)


def _describe_steps() -> str:
    sizes = _sizes()
    dtype_name = str(dtype()).removeprefix("torch.")
    setup = (
        f"This table measures one forward and backward pass in {dtype_name}, with activation"
        f" checkpointing. The model has {sizes.model.description}, a"
        f" {sizes.model.vocab_size:,}-token vocabulary and random weights. Multi-rank runs use"
        " `fused_loss=True` and DDP. Memory is the extra peak usage during the step, on top of the"
        " weights and their gradients."
    )
    baseline = (
        "The baseline is a single process that computes the loss with `F.linear_cross_entropy` in"
        f" chunks of {sizes.chunk_size:,} tokens. Ratios are relative to this baseline at the same"
        ' sequence length, except in the "chunked at 1/n" column. That column shows how much memory'
        " the baseline needs for the number of tokens on one rank, followed by the ratio of the"
        " actual memory per rank to that figure. We only run the plain loss on sequences of up to"
        f" {MAX_PLAIN_SEQ_LEN:,} tokens."
    )
    if not on_gpus():
        setup += (
            " We configure glibc to return freed memory to the OS, which makes every run somewhat"
            f" slower. The ranks are single-threaded and share {os.cpu_count()} cores, while a"
            " single process only uses one, so **the multi-rank runs are faster because they have"
            " more cores.** CPU time is per rank."
        )
    return f"{setup}\n\n{baseline}"


def _plot(costs: Mapping[Job, Cost]) -> None:
    from matplotlib.figure import Figure  # Imported here because the ranks do not need it.

    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    curves = [
        ("plain", 1, "1 process, plain loss", ORANGE, "o--"),
        ("chunked", 1, "1 process, chunked loss", ORANGE, "o-"),
        ("ring", 2, "2 ranks, fused loss", BLUE, "s--"),
        ("ring", 4, "4 ranks, fused loss", BLUE, "s-"),
    ]
    for method, ranks, label, color, style in curves:
        jobs = [job for job in sorted(costs) if job.method == method and job.ranks == ranks]
        lengths = [job.seq_len for job in jobs]
        memory = [costs[job].memory for job in jobs]
        axes.plot(lengths, memory, style, color=color, markersize=4, label=label)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.set(xlabel="tokens in the sequence", ylabel="MiB that a step adds per rank")
    axes.legend(frameon=False, handlelength=3)
    save_plot(figure, "context.svg")


# ---- Attention on packed documents ---------------------------------------------------------------


def _measure_attention() -> dict[str, Cost]:
    """Return the cost of ring attention's forward and backward passes, keyed by row label."""
    sizes = _sizes()
    exchange = Exchange(Ring, RawDDPAdapter())
    heads, seq_len, head_dim = sizes.attention_shape
    positions = zigzag(torch.arange(seq_len)[None], exchange.rank, exchange.size, dim=1)
    shape = (1, heads, positions.size(1), head_dim)
    query = torch.randn(shape, device=device(), dtype=dtype(), requires_grad=True)
    key = torch.randn_like(query, requires_grad=True)
    value = torch.randn_like(query, requires_grad=True)

    def step(document_ids: Tensor | None) -> None:
        output = ring_attention(
            query, key, value, exchange, is_causal=True, zigzag=True, document_ids=document_ids
        )
        torch.autograd.grad(output.sum(), [query, key, value])

    step(document_ids=None)  # Warm up.
    costs = {"unpacked": measure_cost(partial(step, document_ids=None))}
    for length in sizes.document_lengths:
        packed_step = partial(step, document_ids=positions // length)
        costs[f"documents of {length:,} tokens"] = measure_cost(packed_step)
    return costs


def _attention_section() -> str:
    by_rank = run_ranks(2, _measure_attention, equalize=False)
    costs = {}
    for label in by_rank[0]:
        costs[label] = worst([rank[label] for rank in by_rank])
    rows = []
    for label, cost in costs.items():
        rows.append([label, *format_times(cost, baseline=costs["unpacked"])])

    heads, seq_len, _ = _sizes().attention_shape
    table = format_table(["sequence", "time", host_time_label()], rows)
    return (
        "With packed documents, ring attention skips blocks in which the queries and keys come from"
        " different documents. This table times its forward and backward passes on 2 ranks, with"
        f" {seq_len:,} tokens and {heads} heads. Every row uses our implementation. Shorter"
        f" documents need less computation:\n\n{table}"
    )


def report() -> str:
    """Return tables comparing multiple ranks with a single process. On CPUs, also plot memory."""
    # By default, glibc holds on to freed tensors of up to 32 MiB, which would count as used memory.
    allocator_settings = {"MALLOC_MMAP_THRESHOLD_": str(MIB)}
    if on_gpus():
        allocator_settings = {}
    with patch.dict(os.environ, allocator_settings):
        costs = _measure_steps()

    paragraphs = [_describe_steps(), _step_table(costs)]
    if not on_gpus():
        _plot(costs)
        paragraphs.append("![Memory per rank against sequence length](images/context.svg)")
    if fits(2):
        paragraphs.append(_attention_section())
    return "\n\n".join(paragraphs)


if __name__ == "__main__":
    print(report())
