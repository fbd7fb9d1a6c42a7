"""Check the built wheel's contents and run an exchange using the installed package."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import torch

import adapters.fabric
import adapters.lightning
import adapters.raw_ddp
import collectives
import collectives.adapters
import collectives.parallel
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate

FRAMEWORKS = {"lightning", "lightning_fabric", "pytorch_lightning"}


def check_origin() -> None:
    for module in (collectives, adapters.fabric, adapters.lightning, adapters.raw_ddp):
        origin = Path(str(module.__file__))
        expect(origin.is_relative_to(sys.prefix), f"{origin} is not in {sys.prefix}")


def check_content(wheel: str) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    roots = {name.split("/")[0] for name in names if ".dist-info/" not in name}
    expect(roots == {"collectives", "adapters"}, f"the wheel has {sorted(roots)}")
    for wanted in ("collectives/py.typed", "adapters/py.typed"):
        expect(wanted in names, f"the wheel has no {wanted}")
    expect("adapters/__init__.py" not in names, "adapters/__init__.py would break AdapterHub")
    licenses = [name for name in names if name.endswith(".dist-info/licenses/LICENSE")]
    expect(len(licenses) == 1, "the wheel has no license")


def check_use() -> None:
    exchange = collectives.Exchange(collectives.Ring, adapters.raw_ddp.RawDDPAdapter())
    ones = torch.ones(2, requires_grad=True)
    shifted = exchange.shift(ones)
    shifted.sum().backward()
    expect(torch.equal(shifted, ones) and shifted is not ones, f"shift gave {shifted}")
    expect(ones.grad is not None and torch.equal(ones.grad, ones), f"its gradient is {ones.grad}")
    loaded = FRAMEWORKS & {name.split(".")[0] for name in sys.modules}
    expect(not loaded, f"{sorted(loaded)} was imported")


def check_error_pointer() -> None:
    def mismatch(adapter: collectives.Adapter) -> None:
        ring = collectives.Exchange(collectives.Ring, adapter)
        operation = ring.all_gather if ring.rank == 0 else ring.all_reduce
        operation(torch.ones(1))

    message = ""
    try:
        simulate(2, mismatch)
    except ExchangeMismatch as error:
        message = str(error)
    page = Path(collectives.__file__).parent / "docs/errors.md"
    expect(f"See {page}#" in message, f"the error doesn't point to {page}: {message}")


def check_manual() -> None:
    """Check that every link in the manual, and every pointer in an error, has a target."""
    package = Path(collectives.__file__).parent
    links = []
    for page in package.glob("docs/**/*.md"):
        targets = re.findall(r"\]\((?!https?:)([^)#\s]+)[)#]", page.read_text("utf-8"))
        links += [page.parent / target for target in targets]
    for source in [*package.rglob("*.py"), *package.with_name("adapters").rglob("*.py")]:
        targets = re.findall(r"see_docs\(.([\w/]+\.md)", source.read_text("utf-8"))
        links += [package / "docs" / target for target in targets]
    missing = sorted({str(link) for link in links if not link.exists()})
    expect(bool(links) and not missing, f"the manual is missing {missing}")


def check_second_import_path() -> None:
    is_same = collectives.adapters.RawDDPAdapter is adapters.raw_ddp.RawDDPAdapter
    expect(is_same, "the two import paths lead to different classes")
    with tempfile.TemporaryDirectory() as project:
        Path(project, "adapters.py").write_text("raise RuntimeError")
        command = [sys.executable, "-c", "from collectives.adapters import LightningAdapter"]
        result = subprocess.run(command, cwd=project, check=False)
    expect(result.returncode == 0, "a project's adapters.py hides collectives.adapters")


def check_doctor() -> None:
    command = [sys.executable, "-I", "-m", "collectives", "doctor"]
    result = subprocess.run(command, check=False, timeout=300)
    expect(result.returncode == 0, "the doctor has found a problem")


def expect(condition: bool, message: str) -> None:
    if not condition:
        sys.exit(f"wheel: {message}")


if __name__ == "__main__":
    check_origin()
    check_content(sys.argv[1])
    check_use()
    check_error_pointer()
    check_manual()
    check_second_import_path()
    check_doctor()
    sys.stdout.write(f"{Path(sys.argv[1]).name} works from {sys.prefix}\n")
