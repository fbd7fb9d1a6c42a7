"""Reduces the arguments of an operation to exchanges of tensors whose shapes are known.

``flatten``    flattens a pytree into tensors and Python values
``metadata``   exchanges sizes, flags and bytes on the host
``discovery``  describes a pytree to a rank that knows nothing about it
``send``       sends pytrees along a plan
``pending``    the handle of an asynchronous exchange

An exchange carries tensors of known shapes on one device. ``send`` reduces a pytree to that in
three parts: metadata, the CPU tensors, and the accelerator's tensors. For the collectives,
``_operations/collective_call.py`` does the same.
"""
