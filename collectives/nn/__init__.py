"""Distributed layers and losses that match their single-process equivalents."""

from .attention import ring_attention, zigzag
from .layers import HaloConv1d, HaloConv2d, HaloConv3d, HaloPool2d
from .losses import ClipLoss, SigLipLoss
from .scan import scan_states

__all__ = [
    "ClipLoss",
    "HaloConv1d",
    "HaloConv2d",
    "HaloConv3d",
    "HaloPool2d",
    "SigLipLoss",
    "ring_attention",
    "scan_states",
    "zigzag",
]
