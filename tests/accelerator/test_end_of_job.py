"""A failed job on GPUs ends under Lightning's own launcher, and leaves no process behind.

These tests start real scripts. ``tests/faults`` covers more endings, on forked ranks.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support import docs
from tests.support.gpu_jobs import run_job

pytestmark = pytest.mark.accelerator

SLEEPING_RANK = """
import sys, time
import lightning as L
import torch
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeTimeout

fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
x = torch.ones(1, device=fabric.device)
if {has_connected}:
    Exchange(Ring, FabricAdapter(fabric)).shift(x).item()
if fabric.global_rank == 1:
    time.sleep(10_000)
try:
    Exchange(Ring, FabricAdapter(fabric), timeout=2).shift(x)
except ExchangeTimeout as error:  # Like Hydra, don't let Python see an uncaught exception.
    sys.exit(repr(error))
"""

SAVING_RANK = """
import atexit, time
from pathlib import Path
import lightning as L
import torch
import torch.distributed as dist
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring

def upload_logs():
    time.sleep(6)  # Lightning checks for failed ranks every 5 s.
    Path(f"uploaded by rank {dist.get_rank()}").touch()

fabric = L.Fabric(accelerator="gpu", devices=3)
fabric.launch()
pair = dist.new_group([0, 1])
if fabric.global_rank == 2:
    time.sleep(10_000)
if fabric.global_rank == 0:
    atexit.register(upload_logs)
try:
    x = torch.ones(1 + fabric.global_rank, device=fabric.device)
    _ = Exchange(Ring, FabricAdapter(fabric, group=pair)).all_reduce(x)
finally:
    if fabric.global_rank == 0:
        time.sleep(12)
        Path("saved").touch()
"""

LAYER_AFTER_THE_EXCHANGE = """
import lightning as L
import torch
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.encoder = torch.nn.Linear(8, 512)
        self.head = torch.nn.Linear(512, 1024)  # This fills one of DDP's buckets.
        self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch, index):
        x = self.ring.shift(self.encoder(batch))
        if self.global_rank == 0 and index == 2:
            self.ring.all_gather(x)
        return self.head(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

loader = torch.utils.data.DataLoader(torch.randn(64, 8), batch_size=8)
L.Trainer(devices=2, max_epochs=1).fit(Model(), loader)
"""

NO_EXIT_HANDLER = """
import contextlib, sys
import lightning as L
import torch
from lightning.fabric.strategies import DDPStrategy
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeMismatch

strategy = DDPStrategy(process_group_backend="cpu:gloo,cuda:nccl")
fabric = L.Fabric(accelerator="gpu", devices=2, strategy=strategy)
fabric.launch()
with contextlib.suppress(ExchangeMismatch):
    x = torch.ones(1 + fabric.global_rank, device=fabric.device)
    _ = Exchange(Ring, FabricAdapter(fabric)).all_reduce(x)
sys.exit(fabric.global_rank == 0)
"""

EXIT_HANDLER_ON_ALL_RANKS = """
import atexit, time
from pathlib import Path
import lightning as L
import torch
import torch.distributed as dist
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring

def clean_up():
    if fabric.global_rank == 2:
        time.sleep(4)
    else:
        dist.barrier(pair)
    Path(f"cleaned up {fabric.global_rank}").touch()

fabric = L.Fabric(accelerator="gpu", devices=3)
fabric.launch()
atexit.register(clean_up)
pair = dist.new_group([0, 1])
x = torch.ones(1 + fabric.global_rank, device=fabric.device)
Exchange(Ring, FabricAdapter(fabric)).all_gather(x).sum().item()
try:
    if fabric.global_rank < 2:
        _ = Exchange(Ring, FabricAdapter(fabric, group=pair)).all_reduce(x)
finally:
    fabric.barrier()  # Rank 2 only exits once the others have their error.
"""

CAUGHT_TIMEOUT = """
import contextlib, time
from pathlib import Path
import lightning as L
import torch
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeTimeout

fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
x = torch.ones(1, device=fabric.device)
Exchange(Ring, FabricAdapter(fabric)).shift(x).item()
if fabric.global_rank == 0:
    with contextlib.suppress(ExchangeTimeout):
        Exchange(Ring, FabricAdapter(fabric), timeout=1).shift(x)
else:
    time.sleep(10)
    Path("saved").touch()
"""


def readme_with_mismatch() -> str:
    """Rank 0 is late, so rank 2 finishes its backward exchange and waits in DDP's all-reduce."""
    code = docs.script("README.md", "train_lightning.py")
    mistake = "if self.global_rank == 0: time.sleep(3); self.ring.all_gather(x)"
    code = code.replace("return (x *", f"{mistake}\n        return (x *")
    code = code.replace('accelerator="cpu", devices=2', "devices=4")
    assert "devices=4" in code
    return f"import time\n{code}"


def test_readme_mismatch_on_four_gpus(tmp_path: Path) -> None:
    output = run_job(readme_with_mismatch(), tmp_path, num_gpus=4)
    assert "ExchangeMismatch: only some ranks make this call" in output


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["torchrun", "ddp_spawn"])
def test_readme_mismatch_under_other_launchers(launcher: str, tmp_path: Path) -> None:
    code = readme_with_mismatch()
    if launcher == "ddp_spawn":
        code = code.replace("devices=4", 'devices=4, strategy="ddp_spawn"')
    torchrun: list[str] | None = [] if launcher == "torchrun" else None
    output = run_job(code, tmp_path, num_gpus=4, torchrun=torchrun)
    assert "ExchangeMismatch: only some ranks make this call" in output


@pytest.mark.slow
def test_status_can_be_set_after_the_except_clause(tmp_path: Path) -> None:
    code = SLEEPING_RANK.format(has_connected=True).replace("sys.exit(repr(error))", "pass")
    assert "Killing rank 1" in run_job(f"{code}sys.exit(1)", tmp_path, num_gpus=2)


@pytest.mark.slow
def test_mismatch_after_ddp_has_started_an_all_reduce(tmp_path: Path) -> None:
    """Rank 1 gets the error, but Lightning's teardown then waits for that all-reduce."""
    output = run_job(LAYER_AFTER_THE_EXCHANGE, tmp_path, num_gpus=2)
    assert "ExchangeMismatch: only some ranks make this call" in output
    assert "Killing rank 1" in output


@pytest.mark.slow
@pytest.mark.parametrize("has_connected", [False, True])
def test_timeout_kills_the_stuck_rank(has_connected: bool, tmp_path: Path) -> None:
    code = SLEEPING_RANK.format(has_connected=has_connected)
    output = run_job(code, tmp_path, num_gpus=2)
    assert "ExchangeTimeout" in output
    assert "Killing rank 1" in output


@pytest.mark.slow
def test_rank_0_can_save_and_run_its_exit_handlers(tmp_path: Path) -> None:
    output = run_job(SAVING_RANK, tmp_path, num_gpus=3)
    assert "ExchangeMismatch" in output
    assert re.findall(r"Killing rank (\d)", output) == ["2"]
    assert (tmp_path / "saved").exists()
    assert (tmp_path / "uploaded by rank 0").exists()


@pytest.mark.slow
def test_job_ends_if_nothing_destroys_the_group(tmp_path: Path) -> None:
    """Lightning only registers its exit handler if the backend is exactly "nccl"."""
    assert "Killing" not in run_job(NO_EXIT_HANDLER, tmp_path, num_gpus=2)


@pytest.mark.slow
def test_exit_handlers_can_communicate_and_take_their_time(tmp_path: Path) -> None:
    output = run_job(EXIT_HANDLER_ON_ALL_RANKS, tmp_path, num_gpus=3)
    assert "ExchangeMismatch" in output
    assert len(list(tmp_path.glob("cleaned up *"))) == 3


@pytest.mark.slow
def test_slow_rank_is_not_killed_if_the_error_was_caught(tmp_path: Path) -> None:
    run_job(CAUGHT_TIMEOUT, tmp_path, num_gpus=2, fails=False)
    assert (tmp_path / "saved").exists()
