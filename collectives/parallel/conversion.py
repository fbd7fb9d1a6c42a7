"""Records what ``context_parallel`` and ``domain_parallel`` change in a model, and undoes it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import nn

from ..errors import ArgumentError, ContextError, TopologyError
from ._core import disable_compile, endpoint_of, inline_or_skip

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

    from .. import Exchange
    from .axes import Axis
    from .overrides import Override

M = TypeVar("M", bound=nn.Module)

# This attribute of a model is pickled and deep-copied with it.
_CONVERSIONS = "_parallel_conversions"


def remove_parallelism(model: M) -> M:
    """Undo :func:`context_parallel` and :func:`domain_parallel`, in place.

    The model then runs on any rank by itself, returns plain tensors, and can be converted again.
    Use this to run or export the model on one rank of a running job. It is also needed before
    ``torch.jit.script``, an export with ``strict=True``, or compiling with ``fullgraph=True``.
    Otherwise, a converted model runs unsharded and can be exported in any process that has no
    process group, as after ``load_from_checkpoint``.

    This function does not communicate. It changes neither parameters nor buffers, and does not
    remove DDP or FSDP.

    Args:
        model: A converted model, or a module that contains any, such as a LightningModule. Other
            modules are returned unchanged.

    Returns:
        ``model``.

    Raises:
        ArgumentError: ``model`` is not a module.

    Example:
        >>> from collectives.parallel import domain_parallel
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     model = domain_parallel(torch.nn.MaxPool1d(2), exchange, dims={2: "ring"})
        ...     if exchange.rank == 0:
        ...         return remove_parallelism(model)(torch.arange(4.0).view(1, 1, 4))
        >>> simulate(2, program)
        [tensor([[[1., 3.]]]), None]

    Source: ``torch.nn.utils.parametrize.remove_parametrizations``.
    """
    known: object = model
    if not isinstance(known, nn.Module):
        raise ArgumentError(
            f"remove_parallelism: expected a module, got {type(model).__name__}; pass the"
            " converted model, such as trainer.model or pipeline.transformer"
        )
    for conversion in reversed(find_conversions(model)):
        conversion.remove()
    return model


def find_conversions(model: nn.Module) -> list[Conversion]:
    """Return the conversions of a module and of all modules inside it."""
    conversions = []
    for module in model.modules():
        conversions += vars(module).get(_CONVERSIONS, [])
    return conversions


class _NoConversion:
    """Makes an attachment that has been copied without its model pass its calls through."""

    is_paused = True

    def is_active(self) -> bool:
        return False


class Attachment:
    """An override or a hook that a conversion may put on a submodule of its model.

    A copy or a pickle of it leaves the conversion out, because that refers to the whole model. If
    the model is copied too, the copy of its conversion claims the attachment again.
    """

    # A default in the state would not do, because this may be restored after its conversion.
    conversion: Any = _NoConversion()

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "conversion"}

    @inline_or_skip
    def is_bypassed(self) -> bool:
        """Return whether to pass a call through, without binding the Exchange."""
        if self.conversion.is_paused:
            return True
        # torch.export refuses compile_only_callees. In torch 2.9, Dynamo always sees an export.
        return not torch.compiler.is_dynamo_compiling() and torch.compiler.is_exporting()


class Conversion:
    """One call of ``context_parallel`` or ``domain_parallel``, and the changes that it has made.

    Args:
        model: The converted model.
        exchange: The Exchange over whose mesh the model is split.
        axes: The mesh axes along which the ranks share each sample, as the user has named them.
        operation: The name of the converting function, for messages.

    Attributes:
        is_paused: Whether the model runs unsharded for now, as in ``generate``, or for good.
    """

    def __init__(
        self, model: nn.Module, exchange: Exchange, axes: Sequence[Axis], operation: str
    ) -> None:
        self.model = model
        self.exchange = exchange
        self.axes = tuple(axes)
        self.operation = operation
        self.is_paused = False
        self._changes: list[Override | RemovableHandle] = []
        self._attachments: list[Attachment] = []

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        for attachment in self._attachments:
            attachment.conversion = self

    def attach(self) -> None:
        """Mark the model as converted."""
        vars(self.model).setdefault(_CONVERSIONS, []).append(self)

    def add_attachment(self, attachment: Attachment) -> None:
        """Make this the conversion of an attachment, also in every copy of the model."""
        attachment.conversion = self
        self._attachments.append(attachment)

    def add_override(self, override: Override) -> None:
        """Put an override in the place of its method, until the conversion is removed."""
        override.install()
        self._changes.append(override)

    def add_hook(self, handle: RemovableHandle) -> None:
        """Remove a hook together with the conversion."""
        self._changes.append(handle)

    def remove(self) -> None:
        """Undo all changes."""
        self.is_paused = True  # An override that cannot be removed passes its calls through.
        while self._changes:
            self._changes.pop().remove()
        conversions = vars(self.model)[_CONVERSIONS]
        conversions.remove(self)
        if not conversions:
            del vars(self.model)[_CONVERSIONS]

    def is_active(self) -> bool:
        """Return whether a call of the model that starts now is split across ranks."""
        return not self.is_paused and self._has_process_group()

    @disable_compile
    def _has_process_group(self) -> bool:
        """Bind the Exchange, and return whether there is a process group."""
        try:
            return not endpoint_of(self.exchange).communicator.is_single_process
        except (ContextError, TopologyError) as error:
            error.args = (
                f"{error}\nThe model was converted by {self.operation}. To run it in this process"
                " alone, first call collectives.parallel.remove_parallelism(model).",
            )
            raise

    def unsharded(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function in which the model does not communicate, such as ``generate``."""
        was_paused = self.is_paused
        self.is_paused = True
        try:
            return function(*args, **kwargs)
        finally:
            self.is_paused = was_paused
