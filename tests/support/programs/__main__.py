"""Runs new random programs on simulated ranks. A third of them are allowed to violate a limit."""

from __future__ import annotations

import argparse
import gc
import random
from collections import Counter

from tqdm import tqdm  # type: ignore[import-untyped]

from tests.support import thresholds

from .generate import programs
from .oracle import check_simulated
from .program import Limit, Program
from .search import search


def main() -> None:
    parser = argparse.ArgumentParser(prog="make programs ARGS=", description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=5000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    options = parser.parse_args()
    thresholds.apply_if_active()
    print(f'To repeat this run: make programs ARGS="{options.count} --seed {options.seed}"')
    gc.set_threshold(50_000)  # Same as in conftest.py.
    outcomes: dict[str, str] = {}  # Keyed by program, since Hypothesis sometimes repeats one.
    progress = tqdm(total=options.count, unit=" programs", mininterval=2)

    def check(program: Program) -> None:
        if str(program) in outcomes:
            return
        try:
            outcome = check_simulated(program)
        except Exception:
            if not progress.disable:
                progress.close()
                print(f"Program {progress.n + 1} failed:\n{program}\n\n{program!r}\n")
                print("Shrinking can take up to five minutes.", flush=True)
            raise
        kind = f"perhaps {program.breaks.value}" if program.breaks else "correct"
        outcomes[str(program)] = f"{kind}: {outcome}"
        progress.update()

    limits = [None] * 2 * len(Limit) + list(Limit)
    seeds = random.Random(options.seed)
    while (missing := options.count - len(outcomes)) > 0:
        search(programs(limits=limits), check, missing + 1, seeds.randrange(2**32))
    progress.close()
    for outcome, count in sorted(Counter(outcomes.values()).items()):
        print(f"{count:6}  {outcome}")
    print(f"{len(outcomes):6}  distinct programs passed")


if __name__ == "__main__":
    main()
