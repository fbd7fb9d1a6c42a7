"""The implementation of ``python -m collectives doctor``."""
