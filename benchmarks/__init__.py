"""Benchmarks against plain torch.distributed code. Run them with ``make bench``."""
