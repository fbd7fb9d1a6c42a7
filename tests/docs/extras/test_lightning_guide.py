"""Runs the example that the Lightning guide links to."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support import docs


@pytest.mark.slow
def test_export_after_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(docs.ROOT / "examples/deploy.py", tmp_path)
    assert "The exported program matches the model." in docs.run_command("python deploy.py")
