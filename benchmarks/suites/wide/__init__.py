"""Times the public features against the plain PyTorch code that a user would write instead.

``job`` defines a row of a table, ``runner`` checks and times the rows, and ``table`` formats the
results. ``pause`` finds the slowest call in a long run. ``yama`` denies ``process_vm_readv`` for
the column with Linux's defaults. The other modules define the jobs and list them by title.
"""

from .runner import measure
from .table import format_results


def report() -> str:
    """Run every job in every setting and return the tables."""
    return format_results(measure())
