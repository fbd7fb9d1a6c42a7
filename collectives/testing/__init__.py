"""Utilities for testing distributed code.

``simulate`` runs several ranks in one process, and ``check_adjoint`` verifies a backward pass.
Neither needs a test framework.
"""

from ._world import Traffic
from .adjoint import check_adjoint
from .simulate import SimulatedAdapter, Simulation, simulate

__all__ = ["SimulatedAdapter", "Simulation", "Traffic", "check_adjoint", "simulate"]
