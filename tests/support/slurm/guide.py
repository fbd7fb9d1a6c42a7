"""Extracts the shell scripts from the guides, exactly as they appear there."""

from __future__ import annotations

import re

from tests.support.docs import ROOT

LAUNCHING_GUIDE = "docs/howto/launching.md"
PREEMPTION_GUIDE = "docs/howto/preemption.md"


def shell_script(guide: str, heading: str) -> str:
    """Return the first ``bash`` block below a heading."""
    page = (ROOT / guide).read_text(encoding="utf-8")
    _, section = page.split(f"# {heading}\n")
    scripts: list[str] = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    return scripts[0]


def assert_no_library_warning(output: str) -> None:
    """Assert that the output doesn't contain any Python warnings from the library."""
    # Match on the path, since Lightning omits a warning's category if the path contains
    # "lightning".
    assert not re.search(r"/(adapters|collectives)/[\w/]+\.py:\d+: ", output), output


SRUN = shell_script(LAUNCHING_GUIDE, "SLURM")
SRUN_TORCHRUN = shell_script(LAUNCHING_GUIDE, "srun with torchrun")
INTERACTIVE = shell_script(LAUNCHING_GUIDE, "An interactive shell")
REQUEUE = shell_script(PREEMPTION_GUIDE, "Requeueing")
