"""Lets ``gradient_cache`` run an encoder that contains FSDP2 modules.

FSDP2 communicates whenever one of its modules runs, so all ranks have to run the same number of
chunks. It also assumes that a forward pass during backward belongs to a checkpoint around a single
module, and keeps that module's parameters gathered. For an entire encoder, that would undo the
sharding.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, cast

from torch import nn

from .._group_exchanges import find_exchange
from .._operations.host_values import CallKey, gather_integers
from .._utils.compiler import disable_compile
from .._utils.torch_internals.fsdp2 import FSDP2Unit, fsdp2_units

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


@contextmanager
def find_called_units(layers: Collection[nn.Module]) -> Iterator[list[FSDP2Unit]]:
    """Yield a list that has the encoder's FSDP2 units once the block exits.

    Neither way to find them is complete. The encoder's ``layers`` lack those that a compiled
    function calls, and FSDP2 doesn't count forward passes that run during backward.
    """
    called: list[FSDP2Unit] = []
    counts = {unit: unit.num_forward_passes for unit in fsdp2_units()}
    yield called
    for unit, count in counts.items():
        if unit.module in layers or unit.num_forward_passes != count:
            called.append(unit)


def largest_count(count: int, units: Sequence[FSDP2Unit]) -> int:
    """Return the largest ``count`` among the ranks that share the units."""
    # With hybrid sharding, the maximum spreads along one mesh axis and then along the other.
    for group in dict.fromkeys(group for unit in units for group in unit.groups()):
        (counts,) = gather_integers(find_exchange(group), CallKey("gradient_cache"), [count])
        count = max(counts)
    return count


@contextmanager
def resharding(units: Sequence[FSDP2Unit]) -> Iterator[None]:
    """Free each unit's gathered parameters once it has run, as a regular forward pass would."""
    with ExitStack() as hooks:
        for unit in units:
            # A unit that's already gathered may be in the middle of its backward pass.
            if unit.reshards_after_forward and not unit.is_gathered:
                hooks.enter_context(unit.last_module.register_forward_hook(_reshard))
        yield


@disable_compile
def _reshard(module: nn.Module, _args: object, _output: object) -> None:
    cast("FSDPModule", module).reshard()
