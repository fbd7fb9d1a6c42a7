"""The plain ``torch.distributed`` code that the benchmarks compare against."""
