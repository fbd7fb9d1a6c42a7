"""The code in the documentation also runs on a machine that has an accelerator."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support import accelerator
from tests.support.docs import FILE_NAME, blocks, pages_with_code, run_page


def python_blocks(page: str, *, scripts: bool) -> list[str]:
    code_blocks = [code for language, code in blocks(page) if language == "python"]
    return [code for code in code_blocks if bool(FILE_NAME.match(code)) == scripts]


# Pages that only use simulate() are left out, because simulated ranks always run on the CPU.
PAGES = [p for p in pages_with_code() if "Adapter(" in "".join(python_blocks(p, scripts=False))]
SCRIPTS = [
    pytest.param(code, id=f"{page}-{code.split()[1]}")
    for page in pages_with_code()
    for code in python_blocks(page, scripts=True)
    if "with RawDDPAdapter(" in code or 'accelerator="cpu", devices=2' in code
    if "from_pretrained" not in code  # Tests must not download models.
]


@pytest.mark.parametrize("page", PAGES)
@accelerator.ranks(1, group=False, timeout=240)
def test_inline_code(page: str, tmp_path: Path) -> None:
    os.chdir(tmp_path)
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
        del os.environ[name]  # As in a notebook, there is no launcher.
    run_page(page, commands=False)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("code", SCRIPTS)
@accelerator.ranks(2, group=False)
def test_script_without_its_cpu_argument(code: str, tmp_path: Path) -> None:
    os.chdir(tmp_path)
    code = code.replace('device="cpu"', "").replace('accelerator="cpu"', "accelerator=ACCELERATOR")
    exec(code, {"__name__": "__main__", "ACCELERATOR": "gpu"})
