"""Finds the parameters that FSDP2 manages, and reads how it gathers and reduces them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import torch
import torch.distributed as dist
from torch.autograd.graph import Node

from ..duck_typing import is_instance
from ..torch_version import missing_name_error, require
from . import backward_pass_id


def is_sharded_parameter(parameter: torch.nn.Parameter) -> bool:
    """Return whether FSDP or DeepSpeed ZeRO manages a parameter. Call this during backward.

    FSDP1 and ZeRO only use private markers, and FSDP2 doesn't mark its parameters at all.
    """
    return (
        hasattr(parameter, "_is_flat_param")  # FSDP1
        or hasattr(parameter, "_hp_mapping")  # ZeRO stages 1 and 2; stage 3 materializes zeros
        or id(parameter) in _fsdp2_parameter_ids(backward_pass_id())
    )


@lru_cache(maxsize=1)
def _fsdp2_parameter_ids(_backward_pass: int) -> set[int]:
    """Return the IDs of FSDP2's parameters, cached per backward pass.

    The cached IDs stay valid because the graph keeps its leaves alive.
    """
    return {identity for unit in fsdp2_units() for identity in unit.parameter_ids()}


@dataclass(frozen=True)
class FSDP2Unit:
    """A group of parameters that FSDP2 gathers and reduces together. It has no public API."""

    _group: Any  # An FSDPParamGroup.

    @property
    def module(self) -> torch.nn.Module:
        """The module passed to ``fully_shard``, or the first one if a list was passed."""
        module: torch.nn.Module = self._group.modules[0]
        return module

    @property
    def last_module(self) -> torch.nn.Module:
        """The module passed to ``fully_shard``, or the last one if a list was passed."""
        module: torch.nn.Module = self._group.modules[-1]
        return module

    @property
    def name(self) -> str:
        """The module's path from its FSDP2 root, plus its class, e.g. ``'head' (FSDPLinear)``."""
        kind = type(self.module).__name__
        path = self._group._module_fqn
        return f"{path!r} ({kind})" if path else kind

    @property
    def is_frozen(self) -> bool:
        """Whether all of the parameters are frozen."""
        return not any(x.sharded_param.requires_grad for x in self._group.fsdp_params)

    @property
    def is_gathered(self) -> bool:
        """Whether this rank currently has the full parameters."""
        return bool(self._group.is_unsharded)

    @property
    def num_forward_passes(self) -> int:
        """How often the unit ran since the last backward pass, not counting recomputations."""
        return len(self._group._post_forward_indices)

    @property
    def reshards_after_forward(self) -> bool:
        """Whether a forward pass is set to free the gathered parameters."""
        return bool(self._group._reshard_after_forward)

    @property
    def was_resharded_after_forward(self) -> bool:
        """Whether a forward pass freed the gathered parameters since the last backward pass."""
        return self.num_forward_passes > 0 and self.reshards_after_forward

    @property
    def reshards_after_backward(self) -> bool:
        """The value that was passed to ``set_reshard_after_backward``."""
        return bool(self._group.reshard_after_backward)

    def parameter_ids(self) -> Iterator[int]:
        """Yield the IDs of the sharded and gathered parameters. Resharding doesn't change them."""
        for parameter in self._group.fsdp_params:
            yield id(parameter.sharded_param)
            if hasattr(parameter, "unsharded_param"):  # The first forward pass creates it.
                yield id(parameter.unsharded_param)

    def reduction_groups(self) -> list[dist.ProcessGroup]:
        """Return the multi-rank groups that backward is currently set to reduce gradients over."""
        if not self._group.reduce_grads:
            return []
        return self.groups(with_replicas=self._group.all_reduce_grads)

    def groups(self, *, with_replicas: bool = True) -> list[dist.ProcessGroup]:
        """Return the multi-rank groups that the parameters are sharded and replicated over."""
        mesh_info = self._group.mesh_info
        groups = [getattr(mesh_info, "shard_process_group", None)]
        if with_replicas:
            groups.append(getattr(mesh_info, "replicate_process_group", None))
        return [group for group in groups if group is not None and group.size() > 1]


def _module_states() -> Mapping[torch.nn.Module, Callable[[], object]]:
    """Return the private registry that maps each FSDP2 module to its state.

    If this PyTorch version doesn't have the registry, we raise an ``ImportError`` if the job uses
    FSDP2, and return an empty mapping otherwise.
    """
    try:
        from torch.distributed._composable_state import _module_state_mapping
    except ImportError as error:
        # fully_shard creates subclasses of FSDPModule, so if any exist, the job is using FSDP2.
        fsdp = sys.modules.get("torch.distributed.fsdp")
        if fsdp and fsdp.FSDPModule.__subclasses__():
            raise missing_name_error(error) from error
        return {}
    return _module_state_mapping


def uses_fsdp2() -> bool:
    """Return whether ``fully_shard`` has been applied to a module that is still alive."""
    states = _module_states()
    return bool(states) and any(is_instance(module, "FSDPModule") for module in states)


def fsdp2_units() -> list[FSDP2Unit]:
    """Return the units of all live FSDP2 modules, in the order ``fully_shard`` was called."""
    groups = []
    for module, reference in list(_module_states().items()):
        state: Any = reference()
        if state is not None and is_instance(module, "FSDPModule"):
            require(state, "_fsdp_param_groups")
            groups += state._fsdp_param_groups
    if groups:
        _check_fsdp2_group(groups[0])
    # Modules that were sharded as a list share their state.
    return [FSDP2Unit(group) for group in dict.fromkeys(groups)]


def _check_fsdp2_group(group: object) -> None:
    """Check the names that we use to read an ``FSDPParamGroup`` and to find its autograd node."""
    require(
        group,
        """
        _module_fqn _post_forward_indices _reshard_after_forward all_reduce_grads fsdp_params
        is_unsharded mesh_info modules reduce_grads reshard_after_backward
        """,
    )
    require(
        inspect.getmodule(type(group)),
        "RegisterPostBackwardFunction FSDPParam.unsharded_param",
    )


def fsdp2_unit_of(node: Node) -> FSDP2Unit | None:
    """Return the unit whose gradients ``node`` reduces, or ``None`` for any other kind of node.

    FSDP2 attaches one of these nodes to a module's inputs, so it runs after the module's backward.
    """
    if type(node).__name__ != "RegisterPostBackwardFunctionBackward":
        return None
    return FSDP2Unit(node.param_group)  # type: ignore[attr-defined]
