"""The guide's ways to start a job under SLURM, and jobs that fail there."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.support.cells import RUNTIMES
from tests.support.docs import ROOT, script
from tests.support.script import check_reports
from tests.support.slurm import Cluster
from tests.support.slurm.guide import INTERACTIVE, SRUN, SRUN_TORCHRUN, assert_no_library_warning

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(600)]

LIGHTNING = script("README.md", "train_lightning.py")
FABRIC = script("README.md", "train_fabric.py")
RAW = script("README.md", "train_torchrun.py")
PRINT_SIZE = '        print(f"SIZE {ring.size}.")\n'  # This line extends the block of RAW.
FINISHED = "`max_epochs=1` reached"
GATHER = """
import torch
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

with RawDDPAdapter(device="cpu") as adapter:
    ring = Exchange(Ring, adapter)
    print(f"SIZE {len(ring.all_gather(torch.ones(1)))}.")
"""


def test_jobs_run_this_checkout_on_two_nodes_as_an_ordinary_user(cluster: Cluster) -> None:
    code = "import importlib.util; print(importlib.util.find_spec('collectives').origin)"
    cluster.write("task.sh", f'echo $(hostname) $(whoami) $(python -c "{code}")')
    lines = cluster.run("srun --quiet --nodes=2 bash task.sh").splitlines()
    package = ROOT.resolve() / "collectives" / "__init__.py"
    assert sorted(lines) == [f"node01 nobody {package}", f"node02 nobody {package}"]


# ---- batch jobs ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "expected"),
    [(LIGHTNING, "MEMBER: 4/4"), (FABRIC, "MEMBER: 4/4"), (RAW + PRINT_SIZE, "SIZE 4.")],
    ids=RUNTIMES,
)
def test_readme_script_on_two_nodes(code: str, expected: str, cluster: Cluster) -> None:
    cluster.write("train.py", code.replace("devices=2", "num_nodes=2, devices=2"))
    output = cluster.submit(SRUN).check()
    assert expected in output
    assert_no_library_warning(output)


def test_doctor_on_two_nodes(cluster: Cluster) -> None:
    batch_script = SRUN.replace("train.py", "-m collectives doctor --timeout=120")
    output = cluster.submit(batch_script).check()
    assert "doctor: no problems" in output
    assert re.search(r"^3 +node02 ", output, re.MULTILINE), output


RECIPE = """
import os
from pathlib import Path
from tests.support.script import main

os.environ["HOSTS"] = "2"
main({runtime!r}, Path.cwd())
"""


@pytest.mark.parametrize(
    ("batch_script", "runtime"),
    [
        *(pytest.param(SRUN, runtime, id=f"srun-{runtime}") for runtime in RUNTIMES),
        pytest.param(SRUN_TORCHRUN, "raw", id="srun torchrun-raw"),
    ],
)
def test_job_matches_single_process(batch_script: str, runtime: str, cluster: Cluster) -> None:
    cluster.write("train.py", RECIPE.format(runtime=runtime))
    cluster.submit(batch_script).check()
    check_reports(cluster.home, size=4)


# ---- one process with the variables of several tasks ---------------------------------------------


def run_in_shell(cluster: Cluster, srun: str, commands: list[str]) -> str:
    """Run commands in the interactive shell that ``srun`` opens, and return their output."""
    # Only an interactive shell reads this file. The terminal could lose the end of the output.
    lines = ["exec > shell.log 2>&1", "set -e", *commands, "echo SUCCEEDED", "exit"]
    cluster.write(".bashrc", "\n".join(lines))
    cluster.run(f"script --quiet --command {shlex.quote(srun)} /dev/null")
    output = (cluster.home / "shell.log").read_text()
    assert "SUCCEEDED" in output, output
    return output


def test_interactive_shell(cluster: Cluster) -> None:
    cluster.write("train_lightning.py", LIGHTNING)
    cluster.write("train_torchrun.py", RAW + PRINT_SIZE)
    srun, *commands = INTERACTIVE.splitlines()
    output = run_in_shell(cluster, srun, commands)
    assert "MEMBER: 2/2" in output
    assert output.count("SIZE 2.") == 2
    assert_no_library_warning(output)


def test_interactive_shell_of_two_tasks_is_a_single_process(cluster: Cluster) -> None:
    cluster.write("train.py", LIGHTNING.replace("devices=2", "devices=1"))
    cluster.write("raw.py", GATHER)
    commands = [
        "python train.py",
        "python raw.py",
        "python -m collectives doctor --timeout=120",
        "srun --overlap python raw.py",  # These two tasks inherit the variables of the terminal.
    ]
    srun = "srun --nodes=1 --ntasks-per-node=2 --pty bash --rcfile .bashrc"
    output = run_in_shell(cluster, srun, commands)
    assert FINISHED in output
    assert re.findall(r"SIZE (\d)", output) == ["1", "2", "2"]
    assert "doctor: no problems" in output
    assert_no_library_warning(output)


SHELLS_READING_STDIN = """\
#!/bin/bash
#SBATCH --nodes=1 --ntasks-per-node=2
echo "PORT $SLURM_PTY_PORT."
srun --kill-on-bad-exit bash <<EOF
python raw.py
EOF
echo "python raw.py" > commands.sh
srun --kill-on-bad-exit --unbuffered --input=commands.sh bash
"""


def test_job_submitted_from_an_interactive_shell_keeps_its_ranks(cluster: Cluster) -> None:
    cluster.write("raw.py", GATHER.replace('device="cpu"', 'device="cpu", timeout=100'))
    cluster.write("job.sh", SHELLS_READING_STDIN)
    commands = ["while read -r; do python raw.py; done <<< once", "sbatch job.sh"]
    srun = "srun --nodes=1 --ntasks-per-node=2 --pty bash --rcfile .bashrc"
    assert "SIZE 1." in run_in_shell(cluster, srun, commands)
    output = cluster.latest_job().check()
    assert re.search(r"PORT \d+", output), output  # The job inherited the shell's variables.
    assert re.findall(r"SIZE (\d)", output) == ["2"] * 4


def test_job_that_a_task_submits_is_a_single_process(cluster: Cluster) -> None:
    cluster.write("raw.py", GATHER)
    cluster.write("job.sh", "#!/bin/bash\necho TASKS $SLURM_STEP_NUM_TASKS.\nexec python raw.py")
    cluster.write("task.sh", "[ $SLURM_PROCID = 0 ] || sbatch --nodes=1 --ntasks=1 job.sh")
    cluster.run("srun --nodes=2 bash task.sh")
    output = cluster.latest_job().check()
    assert "TASKS 2." in output
    assert "SIZE 1." in output


SPAWN_TWO_RANKS = """\
export WORLD_SIZE=2 MASTER_ADDR=localhost MASTER_PORT=29500
RANK=1 python raw.py &
RANK=0 python raw.py
wait
"""


def test_single_task_is_alone_unless_it_spawns_ranks(cluster: Cluster) -> None:
    cluster.write("raw.py", GATHER)
    cluster.write("task.sh", "python raw.py\n" + SPAWN_TWO_RANKS)
    output = cluster.run("srun --ntasks=1 bash task.sh")
    assert re.findall(r"SIZE (\d)", output) == ["1", "2", "2"]


# ---- mistakes and failures -----------------------------------------------------------------------


def test_too_few_tasks_raise_an_error(cluster: Cluster) -> None:
    cluster.write("train.py", LIGHTNING)
    with pytest.raises(RuntimeError, match="expects 2 ranks, but SLURM started only 1"):
        cluster.run("srun --ntasks=1 python train.py")


def test_rank_0_on_a_later_node_needs_an_address(cluster: Cluster) -> None:
    cluster.write("raw.py", GATHER)
    command = "srun --kill-on-bad-exit -n 2 -m arbitrary -w node02,node01 python raw.py"
    with pytest.raises(RuntimeError, match="Set MASTER_ADDR and MASTER_PORT"):
        cluster.run(command)
    output = cluster.run(f"MASTER_ADDR=node02 MASTER_PORT=29500 {command}")
    assert output.count("SIZE 2.") == 2


def test_task_that_fails_at_its_start_frees_the_nodes(cluster: Cluster) -> None:
    cluster.write("train.py", f"import os\nassert os.environ['SLURM_PROCID'] != '3'\n{RAW}")
    output = cluster.submit(SRUN).check("FAILED")
    assert "task 3: Exited with exit code 1" in output


KILL_RANK_3 = """
    if ring.rank == 3:
        import signal

        signal.raise_signal(signal.SIGKILL)
    ring.all_gather(torch.ones(1))
"""


def test_killed_task_frees_the_nodes_and_is_named(cluster: Cluster) -> None:
    cluster.write("train.py", GATHER + KILL_RANK_3)
    output = cluster.submit(SRUN).check("FAILED")
    assert "task 3: Killed" in output


def test_peers_of_a_killed_task_end_without_the_help_of_srun(cluster: Cluster) -> None:
    cluster.write("train.py", GATHER + KILL_RANK_3)
    output = cluster.submit(SRUN.replace("--kill-on-bad-exit", "")).check("FAILED")
    assert "PeerLost: rank 3 exited or closed its connection" in output


HOLD_PORT = """
import os
import socket

server = socket.create_server(("", 29500))
os.environ["MASTER_PORT"] = "29500"
"""


def test_port_in_use_raises_in_the_adapter(cluster: Cluster) -> None:
    cluster.write("train.py", HOLD_PORT + GATHER)
    with pytest.raises(RuntimeError, match=r"ContextError: .*port: 29500, .*EADDRINUSE"):
        cluster.run("srun --nodes=2 --kill-on-bad-exit python train.py")
