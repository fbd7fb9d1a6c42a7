"""The code in the documentation also runs on a machine that has an accelerator."""

from __future__ import annotations

import json
import os
import re
import shlex
from copy import deepcopy
from itertools import product
from pathlib import Path

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import global_mean
from tests.support import accelerator, custom_loss
from tests.support.docs import (
    FILE_NAME,
    ROOT,
    THIRD_PARTY_PAGES,
    blocks,
    pages_with_code,
    run_command,
    run_page,
)
from tests.support.means import check_global_mean


def python_blocks(page: str, *, scripts: bool) -> list[str]:
    code_blocks = [code for language, code in blocks(page) if language == "python"]
    return [code for code in code_blocks if bool(FILE_NAME.match(code)) == scripts]


def without_cpu_argument(code: str) -> str:
    if accelerator.shares_gpu(2):
        code = code.replace("devices=2", "devices=1, num_nodes=2")
    return code.replace('device="cpu"', "").replace('accelerator="cpu", ', "")


# Pages that only use simulate() are left out, because simulated ranks always run on the CPU.
PAGES = [
    page
    for page in pages_with_code()
    if "Adapter(" in "".join(python_blocks(page, scripts=False))
    if page not in THIRD_PARTY_PAGES  # `make test-cuda` does not install their libraries.
]
SCRIPTS = [
    pytest.param(code, id=f"{page}-{code.split()[1]}")
    for page in pages_with_code()
    if page != "README.md"
    for code in python_blocks(page, scripts=True)
    if "with RawDDPAdapter(" in code or 'accelerator="cpu", devices=2' in code
    if "from_pretrained" not in code  # Tests must not download models.
    if "multiprocessing.spawn" not in code  # It starts its own ranks on Windows, which has no NCCL.
]


@pytest.mark.sample(2)
@pytest.mark.parametrize("page", PAGES)
@accelerator.ranks(1, group=False, timeout=240)
def test_inline_code(page: str, tmp_path: Path) -> None:
    os.chdir(tmp_path)
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
        del os.environ[name]  # As in a notebook, there is no launcher.
    run_page(page, commands=False)


@pytest.mark.sample(1)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("code", SCRIPTS)
@accelerator.ranks(2, group=False)
def test_script_without_its_cpu_argument(code: str, tmp_path: Path) -> None:
    os.chdir(tmp_path)
    exec(without_cpu_argument(code), {"__name__": "__main__"})


@accelerator.ranks(3)
def test_custom_loss_on_a_group_that_has_only_nccl(rank: int) -> None:
    for recipe in custom_loss.RECIPES:
        custom_loss.check_recipe(RawDDPAdapter(), recipe, [4, 0, 3], accelerator.device())
    x = torch.ones(rank, rank + 1, device=accelerator.device())
    guide = custom_loss.load_guide()
    ring = Exchange(Ring, RawDDPAdapter())
    with accelerator.host_syncs() as syncs:
        guide.gather_batch(guide.pad_tokens(x, ring), ring)
    assert syncs == []


@accelerator.ranks(3)
def test_global_mean_is_exact_without_a_host_sync(rank: int) -> None:
    for mask_dims, has_exchange in product(range(4), [False, True]):
        check_global_mean(RawDDPAdapter(), mask_dims, has_exchange)
    x = torch.ones(rank, 2, device=accelerator.device(), requires_grad=True)
    with accelerator.host_syncs() as syncs:
        (global_mean(x).sum() + global_mean(x, mask=x > 0)).backward()
    assert syncs == []


@pytest.mark.slow
@accelerator.ranks(3)
def test_sync_batch_norm_before_the_gather(rank: int) -> None:
    torch.manual_seed(0)
    inputs = torch.randn(7, 3)
    reference = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    ring = Exchange(Ring, RawDDPAdapter())
    converted = torch.nn.SyncBatchNorm.convert_sync_batchnorm(deepcopy(reference))
    model = torch.nn.parallel.DistributedDataParallel(converted.to(ring.device))
    x = model(inputs.split([4, 0, 3])[rank].to(ring.device))
    ring.join(ring.all_gather(x).logsumexp(0).sum()).backward()
    reference(inputs).logsumexp(0).sum().backward()
    actual, expected = ([x.grad for x in m.parameters()] for m in (model, reference))
    torch.testing.assert_close(actual, expected, check_device=False)


# ---- The README's scripts, started as a user would -----------------------------------------------

README_SCRIPTS = {code.split()[1]: code for code in python_blocks("README.md", scripts=True)}
# Each rank gets its own data, which is the same on every device.
PROLOGUE = """
import json, os, torch
from pathlib import Path
own_rank = os.environ.get("RANK", os.environ.get("LOCAL_RANK", "0"))
torch.manual_seed(int(own_rank))
torch.randn = lambda *size, device=None, randn=torch.randn: randn(*size).to(device)
"""
# The result is saved as JSON, because loading a CUDA tensor would initialize CUDA in pytest.
EPILOGUE = """
result = [(x.device.type, x.tolist()) for x in {tensors}]
Path(own_rank).write_text(json.dumps(result))
"""
RESULTS = {
    "train_lightning.py": "torch.load(*Path().glob('*/*/*/*.ckpt'))['state_dict'].values()",
    "train_fabric.py": "[p.grad for p in model.parameters()]",
    "train_torchrun.py": "[p.grad for p in model.parameters()]",
}


def instrumented(name: str) -> str:
    return PROLOGUE + README_SCRIPTS[name] + EPILOGUE.format(tensors=RESULTS[name])


def read_result(path: Path, device_type: str) -> list[torch.Tensor]:
    result = json.loads(path.read_text())
    assert {found for found, _ in result} == {device_type}
    return [torch.tensor(values) for _, values in result]


@pytest.fixture
def cuda_run(name: str, request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Run a script on GPUs with the README's command, and return the directory of its results."""
    request.getfixturevalue("accelerator_job")
    (command,) = re.findall(rf"^\w.* {name}$", (ROOT / "README.md").read_text(), re.MULTILINE)
    if accelerator.shares_gpu(2):
        launcher = "torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
        command = f"{launcher} {shlex.join(accelerator.on_own_node(name))}"
    (tmp_path / name).write_text(without_cpu_argument(instrumented(name)))
    run_command(f"cd {shlex.quote(str(tmp_path))} && {command}")
    return tmp_path


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", RESULTS)
@accelerator.ranks(2, group=False)
def test_readme_script_matches_its_cpu_run(rank: int, name: str, cuda_run: Path) -> None:
    (cuda_run / "cpu").mkdir(exist_ok=True)
    os.chdir(cuda_run / "cpu")
    os.environ.update(NODE_RANK="0", LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE="2")
    exec(instrumented(name), {"__name__": "__main__"})
    expected = read_result(Path(str(rank)), "cpu")
    torch.testing.assert_close(read_result(cuda_run / str(rank), "cuda"), expected)
