"""Utilities for testing distributed code.

``gradcheck`` compares a training step on several ranks with one process. ``simulate`` runs several
ranks in one process, and ``check_adjoint`` verifies a backward pass. None needs a test framework.
"""

from ._world import Traffic
from .adjoint import check_adjoint
from .gradcheck import gradcheck
from .simulate import SimulatedAdapter, Simulation, simulate

__all__ = ["SimulatedAdapter", "Simulation", "Traffic", "check_adjoint", "gradcheck", "simulate"]
