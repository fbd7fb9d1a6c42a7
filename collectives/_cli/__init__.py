"""The implementations of the ``python -m collectives`` commands."""
