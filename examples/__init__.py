"""Runnable examples. See `make demo` and `make examples`."""
