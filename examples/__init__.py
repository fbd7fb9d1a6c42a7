"""Runnable examples. See `make demo` (or `python -m examples.demo`) and `make examples`."""
