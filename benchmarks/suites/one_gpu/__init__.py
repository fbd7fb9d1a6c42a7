"""Times one rank of a large job at real sizes, using a single GPU and no communication.

``mirror.py`` stands in for the other ranks. Each part (``attention.py``, ``masks.py`` and so on)
lists its cases, ``runner.py`` runs them, and ``table.py`` formats the results.
"""

from .runner import report

__all__ = ["report"]
