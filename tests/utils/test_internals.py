"""Tests that inspect or patch private modules of ``_utils``."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional

from collectives import Ring
from collectives._utils import pickling
from collectives._utils.reporting import see_docs
from collectives._utils.torch_internals import TorchDispatchMode
from collectives.exchange import GroupAdapter
from collectives.testing import _finite_differences
from tests.support.docs import ROOT
from tests.support.fake_world import fake_world
from tests.support.pickles import private_globals


def check(name: str, found: str | list[str], *users: str) -> None:
    """Assert that a name is in what torch has produced, and in the source of each of its users."""
    assert name in found, f"torch no longer has {name!r}; mend {' and '.join(users)}"
    for user in users:
        source = inspect.getsource(pkgutil.resolve_name(f"collectives.{user}"))
        assert name in source, f"{user} no longer uses {name!r}; update this test"


@pytest.fixture
def world() -> Iterator[None]:
    with fake_world(rank=0, size=2):
        yield


class Operators(TorchDispatchMode):
    """Lists the names of the operators that run."""

    def __enter__(self) -> list[str]:
        super().__enter__()  # type: ignore[no-untyped-call]
        self.names: list[str] = []
        return self.names

    def __torch_dispatch__(self, op: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.names.append(op.name())
        return op(*args, **kwargs)


def test_the_operators_that_gradcheck_treats_specially() -> None:
    x = torch.ones(1, 1, 2, 8, requires_grad=True)
    with Operators() as names:  # type: ignore[no-untyped-call]
        torch.randperm(2)
        nn.functional.rrelu(x, training=True)
        nn.functional.scaled_dot_product_attention(x, x, x).sum().backward()
    text = " ".join(names)
    check("randperm", text, "testing._exact:ExactMode._run_random_op")
    check("rrelu", text, "testing._exact:ExactMode._run_random_op")
    check("attention", text, "testing._exact:ExactMode.__torch_dispatch__")
    check("backward", text, "testing._finite_differences:FreezeDetachedMode.__torch_dispatch__")
    registered = torch._C._dispatch_get_all_op_names()
    check("aten::_grouped_mm", registered, "testing._exact:ExactMode.__torch_dispatch__")


SENDING_CALLS = [
    ("_SENDS_FIRST", lambda x: dist.isend(x, 1)),
    ("_SENDS_FIRST", lambda x: functional.all_gather_tensor(x, 0, dist.new_group()).clone()),
    (
        "_SENDS_FIRST",
        lambda x: functional.all_to_all_single(x, None, None, dist.new_group()).clone(),
    ),
    ("_SENDS_SECOND", lambda x: dist.all_gather([x.clone(), x.clone()], x)),
    ("_SENDS_SECOND", lambda x: dist.all_to_all_single(x.clone(), x)),
]


@pytest.mark.filterwarnings("ignore::FutureWarning")  # torch 2.13 has a new name for the gather.
@pytest.mark.parametrize(("pattern", "call"), SENDING_CALLS)
@pytest.mark.usefixtures("world")
def test_the_operators_that_send(pattern: str, call: Any) -> None:
    with Operators() as names:  # type: ignore[no-untyped-call]
        call(torch.ones(2))
    assert any(map(getattr(_finite_differences, pattern).match, names)), (
        f"mend testing._finite_differences:{pattern}"
    )


def test_pointer_names_a_file_from_any_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This covers a clone or an editable install. ``.ci/smoke.py`` covers the wheel."""
    monkeypatch.chdir(tmp_path)
    path, _ = see_docs("errors.md#missing-call").removeprefix("See ").rsplit("#", 1)
    assert Path(path).samefile(ROOT / "docs/errors.md")


# Users' files contain these names, so never remove or change one.
PERMANENT_NAMES = """
    after_forward after_state_dict before_ddp_forward before_forward before_load_state_dict
    context_only_adapter default_group early_read_check exchange_history global_batch_sampler
    group_adapter group_choice initial_values job lost_group names_and_patterns override
    rank_local_parameters rank_local_state sample_order sample_position seeded_collate selection
    unscale
    weights_state
    adapters.back_reference adapters.configure_callbacks adapters.record_loader
    adapters.references adapters.start_run
    parallel.checkpoint parallel.conversion parallel.embedding_hooks parallel.fused_forward
    parallel.identity parallel.layer_forward parallel.method parallel.metric_sync_fn
    parallel.mixed_precision_forward parallel.parameters parallel.sequence_conversion
    parallel.shard_positions parallel.sharded_forward parallel.sharded_method
    parallel.state_with_overrides parallel.text_conversion parallel.token_arguments
    parallel.unsharded_method parallel.encoder_forward
"""


def test_private_globals_are_found() -> None:
    found = private_globals([Ring, GroupAdapter, pickling.pickled_class])
    assert found == {
        "collectives.exchange.GroupAdapter",
        "collectives._utils.pickling.pickled_class",
    }


def test_permanent_names() -> None:
    importlib.import_module("collectives.parallel")
    assert set(pickling._factories) == set(PERMANENT_NAMES.split())
