"""Tracks the changes ``context_parallel`` and ``domain_parallel`` make, so they can be undone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from .. import Exchange
from ..errors import ArgumentError, ContextError, TopologyError
from ._core import disable_compile, endpoint_of, inline_or_skip, pickled_class
from .axes import Axis
from .consistency import warming_up
from .overrides import Override

# The attribute that stores a model's conversions. It's pickled and deep-copied with the model.
_CONVERSIONS = "_parallel_conversions"
# Checking values forces a device sync, so on accelerators most checks stop after this many calls.
_CHECKED_CALLS = 3


def remove_parallelism[M: nn.Module](model: M) -> M:
    """Undo :func:`context_parallel` and :func:`domain_parallel`, in place.

    Afterwards, any rank can run the model on its own, the outputs are plain tensors, and you can
    convert the model again. Use this to run or export the model on one rank of a running job. You
    also need it before calling ``torch.jit.script``, exporting with ``strict=True``, or compiling
    with ``fullgraph=True``. Apart from those cases, you don't need it in a process that has no
    process group (e.g. after ``load_from_checkpoint``), where a converted model already runs
    unsharded and can be exported with ``torch.export.export`` or, in PyTorch versions that have it,
    ``torch.jit.trace``.

    This function doesn't communicate, change any parameters or buffers, or remove DDP or FSDP.

    Args:
        model: A converted model, or a module that contains converted models, such as a
            LightningModule. Any other module is returned unchanged.

    Returns:
        ``model``.

    Raises:
        ArgumentError: ``model`` is not a module.

    Example:
        >>> from collectives.parallel import domain_parallel
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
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
            f"remove_parallelism: expected a module, got {type(model).__name__}. Pass the"
            " converted model, e.g. trainer.model or pipeline.transformer."
        )
    for conversion in reversed(find_conversions(model)):
        conversion.remove()
    return model


def find_conversions(model: nn.Module) -> list[Conversion]:
    """Return the conversions applied to a module or any of its submodules."""
    conversions = []
    for module in model.modules():
        conversions += vars(module).get(_CONVERSIONS, [])
    return conversions


class _NoConversion:
    """A placeholder conversion that disables an attachment if it was copied without its model."""

    is_paused = True

    def is_active(self) -> bool:
        return False


class Attachment:
    """An override or hook that a conversion may install on one of the model's submodules.

    Copying or pickling an attachment drops its conversion, which would otherwise drag in the entire
    model. If the model is being copied as well, the copied conversion reconnects itself to the
    copied attachment.
    """

    # This default must be a class attribute. If it were pickled with the instance, unpickling the
    # attachment after its conversion would replace the real conversion with this placeholder.
    conversion: Any = _NoConversion()

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "conversion"}


class AttachedForward(Override, Attachment):
    """Overrides a module's ``forward`` while its conversion isn't paused."""

    def __init__(self, conversion: Conversion, module: nn.Module) -> None:
        super().__init__(module, "forward")
        conversion.add_attachment(self)

    @inline_or_skip
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call ``_run``, or skip straight to the original method without binding the Exchange."""
        # torch.export doesn't support the compile_only_callees decorator that subclasses use.
        if self.conversion.is_paused or torch.compiler.is_exporting():
            return self.original(*args, **kwargs)
        return self._run(args, kwargs)

    def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        raise NotImplementedError


@pickled_class("parallel.conversion")
class Conversion:
    """Records the changes made by one call to ``context_parallel`` or ``domain_parallel``.

    Args:
        model: The converted model.
        exchange: The Exchange whose mesh the model is split over.
        axes: The mesh axes that each sample is split along, exactly as the user passed them.
        operation: The name of the function that converted the model, for error messages.

    Attributes:
        is_paused: Whether sharding is disabled, either temporarily (e.g. during ``generate``) or
            because the conversion was removed.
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
        self._calls: Counter[tuple[str, bool]] = Counter()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._calls = Counter()  # A copy may run in another job, so it's checked again.
        for attachment in self._attachments:
            attachment.conversion = self

    def attach(self) -> None:
        """Mark the model as converted."""
        vars(self.model).setdefault(_CONVERSIONS, []).append(self)

    def add_attachment(self, attachment: Attachment) -> None:
        """Link an attachment to this conversion. The link is preserved when the model is copied."""
        attachment.conversion = self
        self._attachments.append(attachment)

    def add_override(self, override: Override) -> None:
        """Install an override, which stays in place until the conversion is removed."""
        override.install()
        self._changes.append(override)

    def add_hook(self, handle: RemovableHandle) -> None:
        """Track a hook so that it's removed along with the conversion."""
        self._changes.append(handle)

    def remove(self) -> None:
        """Undo all changes."""
        self.is_paused = True  # Turns any override that we can't remove into a pass-through.
        while self._changes:
            self._changes.pop().remove()
        conversions = vars(self.model)[_CONVERSIONS]
        conversions.remove(self)
        if not conversions:
            del vars(self.model)[_CONVERSIONS]

    def count_call(self, method: str, *, is_training: bool) -> None:
        """Enable checks on accelerators for a method's first training and evaluation calls."""
        self._calls[method, is_training] += 1
        if self._calls[method, is_training] <= _CHECKED_CALLS:
            warming_up.add(self.exchange)
        else:
            warming_up.discard(self.exchange)

    def is_active(self) -> bool:
        """Return whether calling the model right now would split the work across ranks."""
        return not self.is_paused and self._has_process_group()

    @disable_compile
    def _has_process_group(self) -> bool:
        """Bind the Exchange and return whether there's a process group."""
        try:
            return not endpoint_of(self.exchange).communicator.is_single_process
        except (ContextError, TopologyError) as error:
            error.args = (
                f"{error}\nThe model was converted by {self.operation}. To run it in a single"
                " process, first call collectives.parallel.remove_parallelism(model).",
            )
            raise

    def unsharded(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function such as ``generate`` with sharding paused, so it doesn't communicate."""
        was_paused = self.is_paused
        self.is_paused = True
        try:
            return function(*args, **kwargs)
        finally:
            self.is_paused = was_paused
