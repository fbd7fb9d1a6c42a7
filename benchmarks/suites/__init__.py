"""The benchmarks. Each one has a ``report()`` function that returns Markdown."""
