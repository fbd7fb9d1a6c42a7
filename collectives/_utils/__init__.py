"""Provides helpers that any layer of the library can import.

``autograd_graph``   walks autograd graphs
``call_site``        locates the user code that called the library
``capture``          supports code that runs during CUDA graph capture
``compiler``         controls how ``torch.compile`` treats a function
``duck_typing``      recognizes objects without importing their classes
``memory``           inspects tensor memory and caches large CPU buffers
``overrides``        keeps a name that the first pickles refer to
``patching``         replaces a method on a single object
``pickling``         gives private classes and functions permanent names in pickles
``precision``        accumulates fp16 and bf16 values in float32
``reporting``        formats error messages and tables
``rng``              saves and restores the global random number generators
``samplers``         finds the sampler behind a loader
``tape``             drops the tensors saved for backward and recomputes them
``torch_internals``  wraps the private PyTorch APIs that the core library uses
``torch_version``    explains that this version of PyTorch is missing one of those APIs
``tracebacks``       removes this library's frames from tracebacks
``values``           normalizes arguments so that they can be compared across ranks
"""
