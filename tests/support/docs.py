"""Runs the code blocks in Markdown pages and checks their output.

A Python block that starts with a file name (``# train.py``) is saved under that name, and any
console lines that mention the file are executed. Other Python blocks share one namespace, like
notebook cells. Their output must match the comments after their ``print`` calls, or the next block
if there are no such comments.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from io import StringIO
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.systems import IS_WINDOWS

ROOT = Path(__file__).parents[2]
PAGES = ["README.md", *sorted(p.relative_to(ROOT).as_posix() for p in ROOT.glob("docs/**/*.md"))]
# These pages import libraries that are only installed in the `third_party` test environment.
THIRD_PARTY_PAGES = ["docs/parallel/diffusion.md"]
FILE_NAME = re.compile(r"# (\w+\.py)\n")
_BLOCK = re.compile(r"^```(python|console|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_POINTER = re.compile(r"(docs/(?:(?!docs/)[\w/])+\.md)#([\w-]+)")
_EXPECTED_OUTPUT = re.compile(r"print\(.*  # (.*)")


def blocks(page: str) -> list[tuple[str, str]]:
    """Return the language and code of each block on a page."""
    return _BLOCK.findall((ROOT / page).read_text(encoding="utf-8"))


def load_function(page: str, name: str) -> Any:
    """Return a function defined in one of a page's code blocks. It can use ``torch``."""
    (code,) = [code for _, code in blocks(page) if f"def {name}(" in code]
    namespace: dict[str, Any] = {"torch": torch}
    exec(compile(code, page, "exec"), namespace)
    return namespace[name]


def script(page: str, name: str) -> str:
    """Return the page's code block whose first line is the comment ``# <name>``."""
    (code,) = (code for _, code in blocks(page) if code.startswith(f"# {name}\n"))
    return code


def table(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the table under a heading, row by row and without the header."""
    text = (ROOT / page).read_text(encoding="utf-8")
    section = text.split(f"# {heading}\n")[1].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[1:]]


def sections(page: str) -> dict[str, str]:
    """Return the text under each of a page's headings, keyed by the heading's anchor."""
    text = (ROOT / page).read_text(encoding="utf-8")
    _, *parts = re.split(r"^#{2,} (.*)$", text, flags=re.MULTILINE)
    anchors = [re.sub(r"[^\w -]", "", title).replace(" ", "-").lower() for title in parts[::2]]
    return dict(zip(anchors, parts[1::2], strict=True))


def advice_for(message: str) -> str:
    """Return a message followed by the section it points to, as one line of plain text."""
    for page, anchor in _POINTER.findall(message):
        message += sections(page)[anchor]
    without_links = re.sub(r"\[([^][]*)\]\([^)]*\)", r"\1", message)
    return " ".join(without_links.replace("`", "").replace("**", "").split())


def advises(pattern: str) -> Callable[[BaseException], bool]:
    """Return a ``check=`` for ``pytest.raises`` that searches :func:`advice_for` the error."""
    return lambda error: re.search(pattern, advice_for(str(error))) is not None


def pages_with_code() -> list[str]:
    """Return the English pages that contain Python code."""
    return [page for page in PAGES if "python" in dict(blocks(page)) and "/zh/" not in page]


def run_page(page: str, *, commands: bool = True) -> None:
    """Run a page in the current directory. With ``commands=False``, scripts are only saved."""
    namespace: dict[str, object] = {"__name__": "__main__"}
    for (language, code), (_, next_block) in pairwise([*blocks(page), ("", "")]):
        if language == "console" and commands:
            for line in code.splitlines():
                if any(path.name in line.split() for path in Path().glob("*.py")):
                    run_command(line)
        elif language == "python" and (name := FILE_NAME.match(code)):
            Path(name[1]).write_text(code)
        elif language == "python":
            with warnings.catch_warnings(), redirect_stdout(StringIO()) as output:
                warnings.simplefilter("ignore")
                exec(compile(code, page, "exec"), namespace)
            if "print(" in code:
                check_output(code, output.getvalue(), next_block)


def check_output(code: str, output: str, default: str = "") -> None:
    """Compare a block's output with the comments after its ``print`` calls."""
    expected = "\n".join(_EXPECTED_OUTPUT.findall(code)) or default
    assert OutputChecker().check_output(expected, output, ELLIPSIS | NORMALIZE_WHITESPACE), output


def run_command(line: str, bin_directory: Path = Path(sys.executable).parent) -> str:
    """Run a shell command with ``bin_directory`` first on the path, and return its stdout."""
    if IS_WINDOWS:
        pytest.skip("Windows doesn't have a POSIX shell.")
    environment = {
        **os.environ,
        "PATH": f"{bin_directory}:{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
        "PYTHONWARNINGS": "ignore",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
    }
    with subprocess.Popen(
        line,
        shell=True,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            stdout, stderr = process.communicate(timeout=240)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)  # Stop ranks left running after a failure.
    assert process.returncode == 0, stdout + stderr
    return stdout
