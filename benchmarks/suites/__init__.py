"""The benchmark suites. Each one has a ``report()`` function that returns Markdown."""
