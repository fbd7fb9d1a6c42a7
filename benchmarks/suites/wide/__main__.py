"""Time some rows of the wide benchmark and print them, without updating benchmarks/README.md."""

from __future__ import annotations

import argparse

from .runner import LINUX_DEFAULTS, OVER_GLOO, SAME_NODE, SECONDS_PER_ROW, SETTINGS, TITLES, measure
from .table import format_results

TRANSPORT_OPTIONS = {"node": SAME_NODE, "gloo": OVER_GLOO, "defaults": LINUX_DEFAULTS}


def main() -> None:
    """Run the rows and settings given on the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.wide", description=__doc__)
    parser.add_argument("words", nargs="*", help="only run rows whose title contains one of these")
    parser.add_argument("--ranks", type=int, choices=[2, 4], help="default: both")
    parser.add_argument(
        "--transport",
        choices=TRANSPORT_OPTIONS,
        help='"defaults" is the same node with Linux\'s defaults (default: all three)',
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=SECONDS_PER_ROW,
        help="the time budget for each row in each setting. Rows with deep models get a multiple"
        " of it (default: %(default)s)",
    )
    options = parser.parse_args()

    for word in options.words:
        if not any(word in title for title in TITLES):
            parser.error(f"no title contains {word!r}. The titles are:\n" + "\n".join(TITLES))
    words = options.words or [""]
    titles = [title for title in TITLES if any(word in title for word in words)]

    settings = SETTINGS
    if options.ranks is not None:
        settings = [setting for setting in settings if setting.ranks == options.ranks]
    if options.transport is not None:
        conditions = TRANSPORT_OPTIONS[options.transport]
        settings = [setting for setting in settings if setting.conditions == conditions]
    if not settings:
        parser.error("the column with Linux's defaults needs Linux and two ranks")
    print(format_results(measure(titles, settings, options.seconds), show_times=True))


if __name__ == "__main__":
    main()
