"""Each README snippet runs in its own file, with only the packages that the README installs."""

from __future__ import annotations

import re
import shlex
import venv
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.docs import FILE_NAME, blocks, check_output, run_command
from tests.support.systems import needs_posix

BLOCKS = blocks("README.md")
COMMANDS = [line for language, code in BLOCKS if language == "console" for line in code.split("\n")]
SNIPPETS = {
    name[1] if (name := FILE_NAME.match(code)) else f"snippet_{index}.py": code
    for index, (language, code) in enumerate(BLOCKS)
    if language == "python"
}


def dependencies(root: Requirement) -> set[str]:
    """Return the names of the distributions that ``root`` requires, directly or indirectly."""
    found: set[Requirement] = set()
    pending = [root]
    while pending:
        parent = pending.pop()
        for child in map(Requirement, metadata.requires(parent.name) or []):
            applies = child.marker is None or any(
                child.marker.evaluate({"extra": extra}) for extra in ("", *parent.extras)
            )
            if applies and child not in found:
                found.add(child)
                pending.append(child)
    return {requirement.name for requirement in found}


def create_environment(root: Path, install_line: str) -> Path:
    """Reproduce an install line offline, by linking its packages into an empty venv."""
    requirement = Requirement(re.sub(r"^\.", "torch-collectives", shlex.split(install_line)[2]))
    venv.create(root, symlinks=True)
    (site_packages,) = root.glob("lib/*/site-packages")
    for distribution in map(metadata.distribution, dependencies(requirement)):
        for entry in {file.parts[0] for file in distribution.files or []}:
            source = Path(str(distribution.locate_file(entry)))
            if source.exists() and not (site_packages / entry).exists():
                (site_packages / entry).symlink_to(source)
    torchrun = root / "bin" / "torchrun"
    torchrun.write_text('#!/bin/sh\nexec python -m torch.distributed.run "$@"\n')
    torchrun.chmod(0o755)
    return root / "bin"


def run_snippet(name: str, code: str, install_line: str, command: str) -> None:
    """Save a snippet, and run a command with only the packages of an install line."""
    bin_directory = create_environment(Path.cwd() / "venv", install_line)
    Path(name).write_text(code)
    check_output(code, run_command(command, bin_directory), default="...")


@needs_posix("a POSIX shell; see test_without_fork.py")
@pytest.mark.parametrize("name", SNIPPETS)
def test_snippet_runs_as_shown(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (install_line,) = (line for line in COMMANDS if line.startswith("pip install"))
    command = next((line for line in COMMANDS if name in line.split()), f"python {name}")
    run_snippet(name, SNIPPETS[name], install_line, command)


@pytest.mark.matrix
def test_pretrained_snippet_runs_as_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This example of ``parallel`` downloads its model."""
    pytest.importorskip("trl")
    monkeypatch.chdir(tmp_path)
    install_line, code, _ = (code for _, code in blocks("docs/parallel/hf_trainer.md"))
    command = "torchrun --standalone --nproc-per-node 2 finetune.py"
    run_snippet("finetune.py", code, install_line, command)
