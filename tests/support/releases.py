"""Skips the tests that this machine or PyTorch release can't run."""

from __future__ import annotations

import os
import shutil

import pytest
import torch

# Marks for test cases that run Inductor on CPUs.
INDUCTOR_MARKS = [
    pytest.mark.skipif(
        not shutil.which(os.environ.get("CXX", "c++")), reason="Inductor needs a C++ compiler."
    ),
    pytest.mark.skipif(
        torch.__version__ < "2.14.1" and " " in torch.__file__,
        reason="This version of Inductor fails to link if torch's install path contains a space.",
    ),
]
