"""A job on GPUs that catches one of our errors and goes on ends like any other job."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from tests.support.gpu_jobs import run_job

pytestmark = [pytest.mark.accelerator, pytest.mark.slow]

PRELUDE = """
import atexit, os, signal, sys, time
from contextlib import suppress
from pathlib import Path
import lightning as L
import torch
import torch.distributed as dist
from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, functional
from collectives.errors import ExchangeMismatch, ExchangeTimeout, PeerLost

def start():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    return dist.get_rank()

def ones(length=1):
    return torch.ones(length, device="cuda")

def mismatch(group=None):
    _ = functional.all_reduce(ones(1 + dist.get_rank()), group=group)

def save(seconds):
    time.sleep(seconds)
    Path("saved").touch()
"""

GO_ON = {
    "exchange": "functional.all_reduce(ones(), group=dist.new_group()).item()",
    "collective": "dist.barrier()",
    "nothing": "pass",
}


@pytest.mark.parametrize("go_on", ["exchange", "collective"])
def test_new_default_group_in_the_same_store(go_on: str, tmp_path: Path) -> None:
    code = """
rank = start()
with suppress(ExchangeMismatch):
    mismatch()
dist.destroy_process_group()
time.sleep(3 * rank)  # Let rank 0 replace the first group's address in the store.
start()
atexit.register(dist.destroy_process_group)
"""
    run_job(PRELUDE + code + GO_ON[go_on], tmp_path, num_gpus=2, fails=False, torchrun=[])


@pytest.mark.parametrize("destroys", [False, True])
def test_search_with_one_block_per_trial(destroys: bool, tmp_path: Path) -> None:
    """In the third trial, rank 1 finishes its block and aborts its group."""
    code = f"""
from adapters.raw_ddp import RawDDPAdapter
for trial in ["mismatch", "healthy", "late exception", "healthy", "mismatch"]:
    try:
        with RawDDPAdapter() as adapter:
            rank = adapter.rank
            dist.all_reduce(ones())
            x = ones(1 + rank * (trial == "mismatch"))
            assert Exchange(Ring, adapter).all_reduce(x).item() == 2
            if trial == "late exception" and rank == 0:
                raise KeyError
    except (ExchangeMismatch, KeyError):
        assert trial != "healthy"
        if {destroys}:
            dist.destroy_process_group()
if rank == 0:
    save(7)
"""
    run_job(PRELUDE + code, tmp_path, num_gpus=2, fails=False, torchrun=[])
    assert (tmp_path / "saved").exists()


def test_sys_exit_is_restored(tmp_path: Path) -> None:
    code = f"""
original = sys.exit
start()
with suppress(ExchangeMismatch):
    mismatch()
{GO_ON["exchange"]}
assert sys.exit is original
dist.destroy_process_group()
"""
    run_job(PRELUDE + code, tmp_path, num_gpus=2, fails=False, torchrun=[])


@pytest.mark.xfail(
    torch.__version__ < "2.15",
    reason="Even without this library, the watchdog aborts a rank that exits during a collective.",
    strict=False,  # The watchdog has its own thread, so the outcome may depend on timing.
)
def test_last_collective_can_wait_for_a_slow_save(tmp_path: Path) -> None:
    code = """
rank = start()
pair = dist.new_group([0, 1])
if rank < 2:
    with suppress(ExchangeMismatch):
        mismatch(pair)
dist.barrier()
if rank == 0:
    save(15)
dist.all_reduce(ones())
"""
    run_job(PRELUDE + code, tmp_path, num_gpus=4, fails=False, torchrun=[])
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("go_on", GO_ON)
def test_unrelated_exit_does_not_kill_a_rank_that_is_saving(go_on: str, tmp_path: Path) -> None:
    code = f"""
fabric = L.Fabric(accelerator="gpu", devices=4)
fabric.launch()
fabric.barrier()
pair = dist.new_group([0, 1])
if fabric.global_rank < 2:
    with suppress(ExchangeMismatch):
        _ = Exchange(Ring, FabricAdapter(fabric, group=pair)).all_reduce(ones(1 + dist.get_rank()))
    Path("caught").touch()
{GO_ON[go_on]}
if fabric.global_rank == 0:
    sys.exit(1)
while not Path("caught").exists():
    time.sleep(0.1)
if fabric.global_rank == 3:
    save(10)
"""
    assert "Killing" not in run_job(PRELUDE + code, tmp_path, num_gpus=4)
    assert (tmp_path / "saved").exists()


def test_plain_collective_shows_that_no_rank_is_stuck(tmp_path: Path) -> None:
    """Rank 1 never finds out about rank 0's extra call."""
    code = """
fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
Exchange(Ring, FabricAdapter(fabric)).shift(ones()).item()
if fabric.global_rank == 0:
    with suppress(ExchangeTimeout):
        Exchange(Ring, FabricAdapter(fabric), timeout=1).shift(ones())
    Path("caught").touch()
while not Path("caught").exists():
    time.sleep(0.1)
fabric.barrier()
if fabric.global_rank == 0:
    sys.exit(1)
save(10)
"""
    assert "Killing" not in run_job(PRELUDE + code, tmp_path, num_gpus=2)
    assert (tmp_path / "saved").exists()


SECOND_FIT_FAILS = """
class Model(L.LightningModule):
    def __init__(self, is_first):
        super().__init__()
        self.is_first = is_first
        self.layer = torch.nn.Linear(2, 2)
        self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch, index):
        x = self.ring.shift(self.layer(batch))
        if self.is_first:
            x = self.ring.all_reduce(x[:, : 1 + self.global_rank])
        elif self.global_rank == 1:
            time.sleep(10_000)
        else:
            x = Exchange(Ring, LightningAdapter(self), timeout=2).shift(x)
        return x.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

loader = torch.utils.data.DataLoader(torch.randn(8, 2), batch_size=2)
with suppress(ExchangeMismatch):
    L.Trainer(devices=2, max_epochs=1).fit(Model(is_first=True), loader)
L.Trainer(devices=2, max_epochs=1).fit(Model(is_first=False), loader)
"""

SECOND_LOOP_FAILS = """
fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
adapter = FabricAdapter(fabric, group=dist.new_group())
other = Exchange(Ring, adapter)
other.shift(ones()).item()
impatient = Exchange(Ring, adapter, timeout=2)
with suppress(ExchangeMismatch):
    mismatch()
{go_on}
if fabric.global_rank == 1:
    time.sleep(10_000)
impatient.shift(ones())
"""


@pytest.mark.parametrize(
    "code",
    [
        SECOND_FIT_FAILS,
        SECOND_LOOP_FAILS.format(go_on="other.shift(ones()).item()"),
        SECOND_LOOP_FAILS.format(go_on="Exchange(Ring, FabricAdapter(fabric))"),
    ],
    ids=["Trainer", "old Exchange", "new Exchange"],
)
def test_second_failure_ends_like_a_first_one(code: str, tmp_path: Path) -> None:
    output = run_job(PRELUDE + code, tmp_path, num_gpus=2)
    assert "ExchangeTimeout" in output
    assert re.findall(r"Killing rank (\d)", output) == ["1"]


def test_exchange_in_the_except_clause_does_not_endanger_a_save(tmp_path: Path) -> None:
    code = """
fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
try:
    mismatch()
finally:
    Exchange(Ring, FabricAdapter(fabric, group=dist.new_group())).shift(ones()).item()
    if fabric.global_rank == 1:
        save(10)
"""
    assert "Killing" not in run_job(PRELUDE + code, tmp_path, num_gpus=2)
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("has_retried", [False, True])
def test_rank_can_copy_its_model_and_save_it(has_retried: bool, tmp_path: Path) -> None:
    code = f"""
import copy
fabric = L.Fabric(accelerator="gpu", devices=2)
fabric.launch()
ring = Exchange(Ring, FabricAdapter(fabric))
try:
    mismatch()
except ExchangeMismatch:
    if {has_retried}:
        dist.destroy_process_group()
        time.sleep(3 * fabric.global_rank)
        dist.init_process_group("nccl", rank=fabric.global_rank, world_size=2)
        with suppress(ExchangeMismatch):
            mismatch()
if fabric.global_rank == 0:
    sys.exit(1)
copy.deepcopy(ring)
save(10)
"""
    assert "Killing" not in run_job(PRELUDE + code, tmp_path, num_gpus=2)
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("group", ["None", "dist.new_group([0, 1])"])
def test_restart_ignores_a_rank_that_was_stopped_while_saving(group: str, tmp_path: Path) -> None:
    code = f"""
is_restart = os.environ["TORCHELASTIC_RESTART_COUNT"] == "1"
if is_restart and os.environ["RANK"] != "0":  # Wait until rank 0 has replaced its address.
    while not Path("restarted").exists():
        time.sleep(0.1)
    time.sleep(3)
if is_restart and os.environ["RANK"] == "0":
    Path("restarted").touch()
rank = start()
atexit.register(dist.destroy_process_group)
group = {group}
if group is None or rank < 2:
    functional.all_reduce(ones(), group=group).item()
    if not is_restart and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        functional.all_reduce(ones(), group=group).item()
    except PeerLost:
        Path("was saving").touch()
        time.sleep(10_000)
if not is_restart:
    time.sleep(10_000)
"""
    options = ["--max-restarts=1", "--monitor-interval=15"]
    run_job(PRELUDE + code, tmp_path, num_gpus=3, fails=False, torchrun=options)
    assert (tmp_path / "was saving").exists()
