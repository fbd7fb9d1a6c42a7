"""Measures the cost of the header check that precedes every exchange on an accelerator.

On CPUs, ``verify="always"`` runs the same protocol. Its cost is the time that it adds to a shift.
"""

from __future__ import annotations

import os
from functools import partial
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.engine.headers import HEADER_BYTES
from collectives.tools.bench import format_duration, race

from .harness import Times, format_ratio, format_table, run_ranks


@torch.no_grad()
def measure() -> Times:
    """Time a shift with and without headers, and a raw gloo exchange of the size of a header."""
    os.environ["COLLECTIVES_SAME_HOST"] = "off"
    checked = Exchange(Ring, RawDDPAdapter(dist.new_group()), verify="always")
    unchecked = Exchange(Ring, RawDDPAdapter(dist.new_group()), verify="off")
    group: Any = dist.group.WORLD
    peer, x = 1 - dist.get_rank(), torch.zeros(1)
    outgoing, incoming = torch.zeros(2, HEADER_BYTES, dtype=torch.uint8)

    def raw() -> None:
        for work in [group.recv([incoming], peer, 0), group.send([outgoing], peer, 0)]:
            work.wait()

    shifts = {"always": partial(checked.shift, x), "off": partial(unchecked.shift, x)}
    return race(unchecked, {"raw": raw, "repeat": raw, **shifts}, rounds=21)


def report() -> str:
    """Run the measurement on two ranks and return the table."""
    times = run_ranks(2, measure)[0]
    difference = [a - b for a, b in zip(times["always"], times["off"], strict=True)]
    results = {
        f"raw gloo exchange of {HEADER_BYTES} B": times["raw"],
        "the same again (A/A)": times["repeat"],
        '`shift` of 4 B, `verify="off"`': times["off"],
        '`shift` of 4 B, `verify="always"`': times["always"],
        "header check (the difference)": difference,
    }
    rows = [
        [name, format_duration(median(x)), format_ratio(x, times["raw"])]
        for name, x in results.items()
    ]
    return format_table(["", "time", "relative to raw gloo"], rows)
