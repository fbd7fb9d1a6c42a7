"""Implements ``python -m collectives doctor``.

``doctor``        runs the checks on every rank and prints the report
``reachability``  tests whether the ranks can connect to each other's addresses
``training``      trains a small model and checks its gradients against single-process training
``finding``       defines the result of a check
"""
