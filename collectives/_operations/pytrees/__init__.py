"""Converts an operation's pytree arguments to exchanges of tensors with known shapes.

``flatten``    flattens a pytree into tensors and Python values
``encoding``   converts plain data to bytes and back
``discovery``  describes a pytree to a rank that doesn't know its structure or shapes
``send``       sends pytrees along a plan
``pending``    implements ``Pending``, the handle for an asynchronous exchange

A single exchange can only carry tensors that have known shapes and are on one device. ``send``
therefore sends a pytree in three stages: metadata (using ``_operations/host_values.py``), CPU
tensors, and accelerator tensors. ``_operations/collective_call.py`` does the same for collectives.
"""
