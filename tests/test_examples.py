"""Runs the example notebook in a real kernel. ``make examples`` runs the scripts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

NOTEBOOK = Path(__file__).parents[1] / "examples" / "tour.ipynb"


def outputs(path: Path) -> list[str]:
    """Return the text that each cell printed."""
    cells = json.loads(path.read_text())["cells"]
    return ["".join("".join(x["text"]) for x in cell.get("outputs", [])) for cell in cells]


def test_saved_notebook_output_is_current(tmp_path: Path) -> None:
    result = tmp_path / "result.ipynb"
    execute = "from nbclient.cli import main; main()"
    command = [sys.executable, "-c", execute, str(NOTEBOOK), "--timeout=60", f"--output={result}"]
    # Error messages contain call sites, so the cells need a file name that is stable across runs.
    variables = {"IPYKERNEL_CELL_NAME": NOTEBOOK.name, "PYTHONPATH": str(NOTEBOOK.parents[1])}
    subprocess.run(command, env={**os.environ, **variables}, timeout=120, check=True)
    assert outputs(result) == outputs(NOTEBOOK)
