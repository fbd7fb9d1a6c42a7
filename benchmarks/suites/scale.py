"""Counts the messages and bytes that a rank sends per call, on 2 to 1,024 simulated ranks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from textwrap import fill

import torch
from matplotlib.figure import Figure
from torch import Tensor

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.testing import Simulation, Traffic

from ..harness import BLUE, ORANGE, save_plot

Call = Callable[[Exchange, Tensor], object]

# Operations whose traffic does not depend on the number of ranks.
FLAT: dict[str, Call] = {
    "shift": lambda e, x: e.shift(x),
    "exchange": lambda e, x: e.exchange(to_left=x, to_right=x),
    "neighbor_all_reduce": lambda e, x: e.neighbor_all_reduce(x),
    "halo_exchange": lambda e, x: e.halo_exchange(x, {0: "ring"}, mode="circular"),
    "halo_exchange, 2-D": lambda e, x: e.halo_exchange(x, {0: "y", 1: "x"}, mode="circular"),
}
# Operations that connect every rank to all others, so their traffic grows.
GROWING: dict[str, Call] = {
    "ring_pass": lambda e, x: list(e.ring_pass(x)),
    "all_gather": lambda e, x: e.all_gather(x, shapes="same"),
    "all_reduce": lambda e, x: e.all_reduce(x),
    "reduce_scatter": lambda e, x: e.reduce_scatter(x),
    "all_to_all": lambda e, x: e.all_to_all(x, shapes="same"),
    "broadcast": lambda e, x: e.broadcast(x, 0, shapes="same"),
}


def traffic(operation: str, size: int, rows: int = 32) -> Traffic:
    """Return the maximum traffic of any rank, for a float32 input of shape ``(rows, 32)``."""
    topology = Mesh((-1, -1), axes=("y", "x"), periodic=True)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(topology if "2-D" in operation else Ring, adapter)
        (FLAT | GROWING)[operation](exchange, torch.zeros(rows, 32))

    simulation = Simulation(size)
    simulation.run(program)
    messages, sent = Counter[int](), Counter[int]()
    for (source, _), (count, total) in simulation.traffic.items():
        messages[source] += count
        sent[source] += total
    return Traffic(max(messages.values()), max(sent.values()))


def report() -> str:
    """Plot the traffic against the number of ranks and return a Markdown link to the plot."""
    counts = {name: {2**n: traffic(name, 2**n) for n in range(1, 11)} for name in FLAT}
    counts |= {name: {2**n: traffic(name, 2**n) for n in range(1, 7)} for name in GROWING}
    figure = Figure(figsize=(9, 4), layout="constrained")
    axes = figure.subplots(1, 2)
    for column, (ax, unit) in enumerate(zip(axes, (1, 1024), strict=True)):
        names = defaultdict(list)  # Operations with the same curve share a label.
        for name, curve in counts.items():
            names[tuple(traffic[column] / unit for traffic in curve.values())].append(name)
        for values, operations in names.items():
            sizes, flat = list(counts[operations[0]]), operations[0] in FLAT
            ax.plot(sizes, values, "o-", color=BLUE if flat else ORANGE, markersize=3)
            text, end = fill(", ".join(operations), 50 if flat else 25), (sizes[-1], values[-1])
            offset = (0, 3) if flat else (4, -3 if "\n" in text else 5)
            label = ax.annotate(text, end, offset, textcoords="offset points")
            label.set(ha="right" if flat else "left", va="bottom" if flat else "top", size=9)
        ax.set_xscale("log", base=2)
        ax.set_yscale("log", base=2)
        ax.xaxis.set_major_formatter("{x:g}")
        ax.yaxis.set_major_formatter("{x:g}")
        ax.set(xlabel="ranks", ylabel=("messages", "KiB")[column] + " sent per rank")
    save_plot(figure, "scale.svg")
    return "![Messages and KiB sent per rank in one call, on 2 to 1,024 ranks](images/scale.svg)"
