"""Where a LightningModule runs, under a Trainer or a Fabric.

For ``lightning.pytorch`` and ``pytorch_lightning`` alike: whatever has the right attributes will
do, and neither is imported.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.parallel import DistributedDataParallel

from collectives.errors import (
    ArgumentError,
    CollectivesError,
    ContextError,
    ExchangeError,
)
from collectives.runtime.bind import (
    GroupChoice,
    GroupOrFunction,
    bind_runtime,
    bind_torch,
    default_group,
    has_attributes,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import Tensor

    from collectives import Context, Exchange

_TRAINER_HINT = (
    "exchange in setup() or later, inside the processes that the Trainer starts, and give the"
    " Trainer the devices= and strategy= for every process that was started"
)
_FABRIC_HINT = "call fabric.launch() before the first exchange"


class LightningAdapter:
    """Finds rank, size, device and group of a LightningModule or a Trainer.

    May be made in the module's ``__init__``, before any rank is known: it asks the Trainer at the
    first exchange, which must come in ``setup()`` or later. Works with one device and no process
    group, where every exchange is a local copy; and for a module that runs under Fabric.

    Under a Trainer there is more that nobody has to think of. The loss is joined before each
    backward (``exchange.join``), in manual optimization by ``self.manual_backward(loss)``. An
    exception on one rank ends the exchanges of all. Ranks that are out of step are told so. The
    Trainer's loggers get ``exchange/bytes``, ``exchange/wait_ms``, ``exchange/shift/bytes``, ... of
    rank 0: what was added since they were last logged.

    A deep copy or a pickled copy of the module gets an adapter that refers to the copy. Pickling
    leaves a Trainer behind. An adapter whose module has no Trainer binds to the default process
    group, if there is one.

    Args:
        module_or_trainer: The LightningModule (``self``) or the Trainer.
        group: Exchange over this group, or over the one that this function returns at the first
            exchange. To be pickled with the module, it must be a method of it or an importable
            function. None: over all of the Trainer's processes.
        mesh_axis: Exchange along this axis of the strategy's device mesh; must be given where the
            mesh has more than one axis of more than one rank.
        alone: Exchange with nobody: in a unit test without a Trainer, or where the launcher
            started several processes and the Trainer runs one on purpose.

    Raises:
        ArgumentError: Neither a LightningModule nor a Trainer, or more than one of the other
            three was given.
    """

    def __init__(
        self,
        module_or_trainer: object,
        *,
        group: GroupOrFunction | None = None,
        mesh_axis: str | None = None,
        alone: bool = False,
    ) -> None:
        self._module: Any = None
        self._trainer: Any = None
        if has_attributes(module_or_trainer, "trainer", "fabric", "device"):
            self._module = module_or_trainer
        elif has_attributes(module_or_trainer, "strategy", "global_rank", "current_epoch"):
            self._trainer = module_or_trainer
        else:
            raise ArgumentError(
                "LightningAdapter: expected a LightningModule or a Trainer, got"
                f" {module_or_trainer!r:.200}; pass self in the module's __init__, or the Trainer,"
                " or use FabricAdapter or RawDDPAdapter"
            )
        self._choice = GroupChoice(group, mesh_axis=mesh_axis, alone=alone)
        self._exchanges: list[Exchange] = []
        self._callbacks: list[object] | None = None  # those of the Trainer, ours among them

    def __deepcopy__(self, memo: dict[int, Any]) -> LightningAdapter:
        """Refer to the module's copy when it is the module that is copied; share the Trainer."""
        copy = LightningAdapter.__new__(LightningAdapter)
        copy.__dict__.update(self.__getstate__())
        copy._module, copy._trainer = memo.get(id(self._module), self._module), self._trainer
        return copy

    def __getstate__(self) -> dict[str, Any]:
        """Leave behind what describes this process only."""
        return {**self.__dict__, "_trainer": None, "_exchanges": [], "_callbacks": None}

    def context(self) -> Context:
        """Return where this process stands now.

        Raises:
            ContextError: The module has no Trainer yet and there is no process group, or one of
                the checks of ``collectives.runtime.bind`` fails.
        """
        # A module under Fabric says rank 0 on every rank; only its Fabric knows.
        if self._module is not None and self._module.fabric is not None:
            return bind_runtime(self._module.fabric, self._choice, "Fabric", _FABRIC_HINT)
        trainer = self._find_trainer()
        if trainer is not None:
            return bind_runtime(trainer, self._choice, "Trainer", _TRAINER_HINT)
        if default_group() is None and not self._choice.alone:
            raise ContextError(
                "LightningAdapter: no Trainer: expected a module that is attached to one, or a"
                f" default process group, got neither; {_TRAINER_HINT}; in a unit test without a"
                " Trainer use LightningAdapter(module, alone=True)"
            )
        device = None if self._module is None else self._module.device
        return bind_torch(self._choice, "process group", _TRAINER_HINT, device=device)

    def attach(self, exchange: Exchange) -> None:
        """Look after an Exchange from now on; it calls this when it has found its ranks."""
        if exchange not in self._exchanges:
            self._exchanges.append(exchange)
        self._callbacks = None
        self.step()

    def step(self) -> tuple[int, ...]:
        """Return epoch, optimizer steps and batch of the Trainer; () without a Trainer.

        An Exchange asks before each of its exchanges: ranks that are out of step are found, and the
        callback is added to a new Trainer, or again where somebody has replaced all callbacks.
        """
        trainer = self._find_trainer()
        if trainer is None or (self._module is not None and self._module.fabric is not None):
            return ()
        if self._exchanges and trainer.callbacks is not self._callbacks:
            _look_after(self._exchanges, trainer)
            self._callbacks = trainer.callbacks
        return (trainer.current_epoch, trainer.global_step, trainer.fit_loop.batch_idx)

    def _find_trainer(self) -> Any:
        if self._module is None:
            return self._trainer
        try:
            return self._module.trainer
        except RuntimeError:  # Lightning raises it while the module is not attached
            return None


def _look_after(exchanges: list[Exchange], trainer: Any) -> None:
    """Add exchanges to our callback of a Trainer, and the callback to the Trainer."""
    callback = next((c for c in trainer.callbacks if isinstance(c, _Callback)), None)
    if callback is None:
        callback = _Callback(trainer)
        trainer.callbacks = [callback, *trainer.callbacks]  # it may be going through the old list
    callback.logged += _total(
        exchange for exchange in exchanges if exchange not in callback.exchanges
    )
    if _NOT_TOLD.isdisjoint(kind.__name__ for kind in type(trainer.profiler).__mro__):
        for exchange in exchanges:
            exchange.communicator.set_profiler(trainer.profiler.profile)
    callback.exchanges.update(dict.fromkeys(exchanges))


# Profilers that do nothing, that torch's own ranges reach anyway, or that cannot nest actions.
_NOT_TOLD = {"PassThroughProfiler", "PyTorchProfiler", "AdvancedProfiler", "XLAProfiler"}


class _Callback:
    """Looks after the exchanges of one stage, such as ``fit``; the hooks not here do nothing."""

    state_key = "collectives"

    def __init__(self, trainer: Any) -> None:
        self.exchanges: dict[Exchange, None] = {}
        self._begin = trainer.global_step
        self.logged: Counter[str] = Counter()
        self._profile = trainer.profiler.profile

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _nothing

    def __getstate__(self) -> dict[str, Any]:
        """Leave the exchanges out of a pickled Trainer."""
        return {**self.__dict__, "exchanges": {}, "_profile": _nothing}

    def on_train_batch_start(self, trainer: Any, *_: object) -> None:
        self._begin = trainer.global_step

    def on_before_backward(self, trainer: Any, _: object, loss: Tensor) -> None:
        """Join the loss, in place: its value does not change, only its graph."""
        joined = loss
        for exchange in self.exchanges:
            with suppress(CollectivesError):
                joined = exchange.join(joined)
        if joined is loss:
            return
        with _unsafe_preserve_version_counter(loss):
            loss.copy_(joined)
        model = getattr(trainer.strategy, "model", None)
        if (
            isinstance(model, DistributedDataParallel)
            and model.find_unused_parameters
            and model.require_backward_grad_sync
        ):
            # DDP has searched the graph for parameters without a gradient: it has more now.
            model.reducer.prepare_for_backward([loss])

    def on_train_batch_end(self, trainer: Any, *_: object) -> None:
        """Log what was added, where the batch completed another ``log_every_n_steps`` steps.

        Not by ``log_dict``: it costs milliseconds on every batch, logged or not.
        """
        every, end = trainer.log_every_n_steps, trainer.global_step
        if not trainer.loggers or every == 0 or self._begin // every == end // every:
            return
        total = _total(self.exchanges)
        added = {f"exchange/{name}": total[name] - self.logged[name] for name in total}
        self.logged = total
        for logger in trainer.loggers:
            logger.log_metrics(added, step=end - 1)  # steps of a logger count from 0

    def on_exception(self, trainer: Any, _: object, exception: BaseException) -> None:
        """Tell the other ranks at once, which would otherwise wait for this one."""
        self.teardown(trainer)
        if not isinstance(exception, ExchangeError):  # other ranks know of these already
            for exchange in self.exchanges:
                with suppress(CollectivesError):  # Lightning goes on with the exception itself
                    exchange.abort(f"{type(exception).__name__}: {exception}")

    def teardown(self, trainer: Any, *_: object, **__: object) -> None:
        """Leave the Trainer; the first exchange of the next stage comes with a new callback."""
        trainer.callbacks = [callback for callback in trainer.callbacks if callback is not self]
        for exchange in self.exchanges:
            with suppress(CollectivesError):
                exchange.communicator.set_profiler(None)


def _total(exchanges: Iterable[Exchange]) -> Counter[str]:
    total: Counter[str] = Counter()
    for exchange in exchanges:
        with suppress(CollectivesError):
            total.update(cast("dict[str, int]", exchange.stats()))  # it adds floats as well
    return total


def _nothing(*_: object, **__: object) -> None:
    """Stand for every hook that is not needed."""
