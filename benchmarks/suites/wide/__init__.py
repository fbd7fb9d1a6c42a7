"""Times the public features against the plain PyTorch code that a user would write instead.

``job`` defines a row of the table, ``runner`` checks and times the rows, and ``table`` formats the
results. ``pause`` finds the slowest call in a long run. The other modules define the jobs, and each
lists them by title in ``JOBS``.
"""

from .runner import measure
from .table import format_results


def report() -> str:
    """Run every job in every setting and return the table."""
    return format_results(measure())
