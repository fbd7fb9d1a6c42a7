"""What each process of ``gradcheck`` does: one step, and finite differences of its loss."""

from __future__ import annotations

import faulthandler
import inspect
import logging
import math
import multiprocessing
import os
import random
import sys
import time
import traceback
import warnings
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import cloudpickle
import numpy as np
import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from .. import adapters
from .._training.agreement import world_exchange
from .._training.parts.ddp import named_tensors, needs_ddp
from .._training.parts.state import find_parts
from .._utils.torch_internals import ignored_by_ddp, pytree, set_ignored_by_ddp
from .._utils.values import random_like
from ..errors import ArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

# The small steps avoid the kinks of a ReLU, and the large ones the rounding of float32.
_STEPS = (1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2)
_DIRECTIONS = 3  # With fewer, a single factor would often fit by chance.
_REPORT_SECONDS = 10
SLOPE_TOLERANCE = 0.02


class Trial(NamedTuple):
    """The arguments of one launch, which has a process for each of the ``batches``."""

    build: Callable[[], nn.Module]
    loss_fn: Callable[[Any, Any], Tensor] | None
    batches: list[Any]
    timeout: float
    needs_slopes: bool = False  # If not, the step is made comparable with that of one process.
    in_float64: bool = True
    finds_unused: bool = True
    weights: Mapping[str, list[Tensor]] = {}  # One process assembles its model from these parts.


class Slope(NamedTuple):
    """The derivatives of the mean loss along random directions of a parameter."""

    claimed: Tensor  # By the gradient.
    measured: Tensor  # By finite differences.
    uncertainty: float


class Record(NamedTuple):
    """What a rank has found. Ranks with the same ``part`` hold the same ``local`` tensors."""

    loss: float
    is_random: bool
    part: int
    local: set[str]
    weights: dict[str, Tensor]
    gradients: dict[str, Tensor]
    slopes: dict[str, Slope]


def assemble(parts: list[Tensor], shape: torch.Size) -> Tensor | None:
    """Return the tensor of this shape whose slices are the parts, if there is one."""
    if [x.shape for x in parts] == [shape]:
        return parts[0]
    for dim in range(len(shape)):
        with suppress(RuntimeError, ValueError):  # They may differ in another dimension.
            whole = torch.cat(parts, dim)
            if whole.shape == shape:
                return whole
    return None


def run_rank(folder: Path, rank: int, size: int) -> None:
    """Write a record into the folder. A rank that raises, crashes or hangs leaves only a log."""
    with (folder / f"{rank}.log").open("w", encoding="utf-8") as log:
        os.dup2(log.fileno(), 2)  # This also catches the last words of C++ code.
        warnings.simplefilter("ignore")
        logging.disable(logging.WARNING)
        try:
            trial = cloudpickle.loads((folder / "trial").read_bytes())
            _Rank(trial, folder, rank, size).run()
        except BaseException:  # noqa: BLE001
            traceback.print_exc(file=log)
    os._exit(1)  # An orderly exit could wait for the other ranks.


class _Rank:
    def __init__(self, trial: Trial, folder: Path, rank: int, size: int) -> None:
        self.trial = trial
        self.rank = rank
        self.size = size
        self.folder = folder
        self.batch = trial.batches[rank]
        self.restart_timer()
        # Lightning reads the ranks from these variables of torchrun.
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), GROUP_RANK="0")
        os.environ.update(WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size), TORCHELASTIC_RUN_ID="0")
        torch.set_num_threads(1)
        torch.set_default_dtype(torch.float64 if trial.in_float64 else torch.float32)
        store = dist.FileStore(str(folder / "store"), size)  # type: ignore[attr-defined]
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        self.restart_timer()  # From here on, the ranks time out together.
        torch.compiler.set_stance("force_eager")
        _seed(0)
        self.model: Any = trial.build().train()
        if trial.in_float64:
            self.model.double()
            self.batch = pytree.tree_map_only(Tensor, _to_float64, self.batch)

    def restart_timer(self) -> None:
        parent = multiprocessing.parent_process()
        if parent is not None and not parent.is_alive():
            os._exit(1)
        faulthandler.dump_traceback_later(self.trial.timeout, exit=True, file=2)

    def run(self) -> None:
        if self.trial.loss_fn is None:
            self.run_trainer()
            return
        step: nn.Module = _ModelWithLoss(self.model, self.trial.loss_fn)
        if needs_ddp(step):
            step = DistributedDataParallel(step, find_unused_parameters=self.trial.finds_unused)
        self.prepare(self.batch)
        loss = step(deepcopy(self.batch))
        loss.backward()
        self.finish(loss.item())

    def run_trainer(self) -> None:
        bases = [base for base in type(self.model).__mro__ if base.__name__ == "LightningModule"]
        if not bases or not self.model.automatic_optimization:
            raise ArgumentError(
                "gradcheck: expected a LightningModule with automatic optimization; for any other"
                " module, pass loss_fn(model, batch), which returns one rank's loss"
            )
        # This is `lightning.pytorch` or `pytorch_lightning`, whichever the module uses.
        lightning = sys.modules[bases[-1].__module__.removesuffix(".core.module")]
        losses: list[float] = []

        class RunningDDP(adapters.RankLocalMixin, lightning.strategies.DDPStrategy):  # type: ignore[misc,name-defined]
            launcher = None  # The ranks exist already, and Lightning refuses its own in a notebook.

        def finish(_trainer: object, module: Any, optimizer: object) -> None:
            module.on_before_optimizer_step(optimizer)  # Lightning would call this next.
            self.finish(sum(losses))

        callback = lightning.callbacks.LambdaCallback(
            on_train_batch_start=lambda _trainer, _module, batch, _index: self.prepare(batch),
            on_before_backward=lambda _trainer, _module, loss: losses.append(loss.item()),
            on_before_optimizer_step=finish,
        )
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=self.size,
            strategy=RunningDDP(find_unused_parameters=self.trial.finds_unused),
            precision="64-true" if self.trial.in_float64 else "32-true",
            callbacks=[callback],
            limit_val_batches=0,
            use_distributed_sampler=False,
            default_root_dir=self.folder,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        dataset: Any = [self.batch]
        trainer.fit(self.model, DataLoader(dataset, collate_fn=lambda items: items[0]))

    def prepare(self, batch: object) -> None:
        """Choose the weights and modes of the step. A Trainer has set the model up by now."""
        self.batch = deepcopy(batch)
        for name, x in named_tensors(self.model):
            given = assemble(self.trial.weights.get(name, []), x.shape)
            if given is not None:
                x.data = given
            elif x.requires_grad and not x.any():  # A layer of zeros would hide those before it.
                (noise,) = random_like([x], seed=0)
                x.data.copy_(0.1 * noise)
        self.weights = {name: x.detach().clone() for name, x in named_tensors(self.model)}
        if not self.trial.needs_slopes:
            self.disable_noise()
        self.reset()

    def disable_noise(self) -> None:
        """Put the layers in eval mode whose results depend on how the batch is divided."""
        states: list[Tensor] = []
        noisy: list[nn.Module] = []

        def enter(*_: object) -> None:
            states.append(torch.get_rng_state())

        def leave(module: nn.Module, *_: object) -> None:
            state = states.pop()
            is_random = not torch.equal(state, torch.get_rng_state())
            torch.set_rng_state(state)  # The modules around this one are not to blame.
            if is_random or isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d):
                noisy.append(module)

        # eval() for the whole model would skip a gather under `if self.training`.
        with register_module_forward_pre_hook(enter), register_module_forward_hook(leave):
            self.evaluate()
        for module in noisy:
            module.training = False

    def reset(self) -> None:
        """Undo what a pass may have changed, such as a queue of negatives."""
        self.restart_timer()
        for name, x in named_tensors(self.model):
            x.data = self.weights.get(name, x).detach().clone()
        _seed(1 + self.rank)
        self.random_state = torch.get_rng_state()

    def evaluate(self, name: str = "", shift: Tensor | None = None) -> float:
        """Return this rank's loss, with one parameter shifted. The loss may need grad mode."""
        self.reset()
        batch = deepcopy(self.batch)
        if self.trial.loss_fn is None:
            self.model.on_train_batch_start(batch, 0)  # It may update a teacher, or clamp a scale.
        if shift is not None:
            self.model.get_parameter(name).data += shift
        with torch.enable_grad():
            if self.trial.loss_fn is not None:
                output: Any = self.trial.loss_fn(self.model, batch)
            elif len(inspect.signature(self.model.training_step).parameters) > 1:
                output = self.model.training_step(batch, 0)
            else:
                output = self.model.training_step(batch)
        world_exchange(torch.device("cpu")).mark_step()  # No backward pass will free the graphs.
        loss = output["loss"] if isinstance(output, dict) else output
        return float(loss.item())

    def finish(self, loss: float) -> NoReturn:
        """Write the record and exit, before the gradients would be clipped and applied."""
        parts = find_parts(self.model)
        # An independent replica gets the gradient of the sum of the losses, not of their mean.
        divisor = parts.run.place.parts if parts is not None and parts.independent else 1
        gradients = {}
        for name, x in self.model.named_parameters():
            if x.grad is not None:
                gradients[name] = x.grad.to_dense() / divisor
            elif x.requires_grad:
                gradients[name] = torch.zeros_like(x)
        record = Record(
            loss=loss,
            is_random=not torch.equal(self.random_state, torch.get_rng_state()),
            part=self.rank if parts is None else parts.run.place.part,
            local=ignored_by_ddp(self.model),
            weights=self.weights,
            gradients=gradients,
            slopes={},
        )
        if self.trial.needs_slopes:
            record = record._replace(slopes=self.measure_slopes(record))
        torch.save(record, self.folder / f"{self.rank}.pt")
        dist.barrier()
        os._exit(0)

    def measure_slopes(self, record: Record) -> dict[str, Slope]:
        """Compare each gradient with finite differences. The copies of a tensor move alike."""
        if abs(self.evaluate() - record.loss) > 1e-6 * abs(record.loss):
            raise ArgumentError(
                "gradcheck: the loss changes when the step is repeated, so finite differences do"
                " not apply; keep the state that the step changes in buffers, which are restored,"
                " or skip finite differences with stops_gradients=True"
            )
        slopes: dict[str, Slope] = {}
        own_names = list(record.gradients)
        all_names = dict.fromkeys(name for names in _gather(own_names) for name in names)
        last_report = time.monotonic()
        for name in all_names:
            if self.rank == 0 and time.monotonic() > last_report + _REPORT_SECONDS:
                print(f"gradcheck: {len(slopes)} of {len(all_names)} tensors", flush=True)  # noqa: T201
                last_report = time.monotonic()
            # A rank that lacks the parameter shifts nothing, but takes part in the passes.
            directions: list[Any] = [None] * _DIRECTIONS
            own = {}
            if name in own_names:
                part = record.part if name in record.local else 0
                directions = self.draw_directions(name, part)
                gradient = record.gradients[name].conj()
                own[part] = torch.stack([(gradient * x).real.sum() for x in directions])
            by_part = {key: value for other in _gather(own) for key, value in other.items()}
            claimed = sum(by_part.values()).double()
            slopes[name] = self.find_slope(name, directions, claimed)
        return slopes

    def draw_directions(self, name: str, part: int) -> list[Tensor]:
        parameter = self.model.get_parameter(name)
        directions = torch.stack(random_like([parameter] * _DIRECTIONS, seed=1 + part))
        for module in self.model.modules():
            is_owner = isinstance(module, nn.Embedding) and module.weight is parameter
            if is_owner and module.padding_idx is not None:
                directions[:, module.padding_idx] = 0  # torch drops the gradient of this row.
        return list(directions)

    def find_slope(self, name: str, directions: list[Any], claimed: Tensor) -> Slope:
        """Return the first measurement that confirms the claim, or else the most stable one."""
        candidates = []
        previous = torch.zeros_like(claimed)
        for step in _STEPS:
            measured = torch.zeros_like(claimed)
            for i, direction in enumerate(directions):
                for sign in (1, -1):
                    shift = None if direction is None else sign * step * direction
                    measured[i] += sign * self.evaluate(name, shift) / (2 * step * self.size)
            dist.all_reduce(measured)
            if not measured.any():
                continue  # This may be due to rounding.
            if (claimed - measured).norm() <= SLOPE_TOLERANCE * measured.norm():
                return Slope(claimed, measured, 0.0)
            candidates.append(Slope(claimed, measured, (measured - previous).norm().item()))
            previous = measured
        zero = Slope(claimed, torch.zeros_like(claimed), math.inf)
        return min(candidates, key=lambda slope: slope.uncertainty, default=zero)


class _ModelWithLoss(nn.Module):
    """Lets DDP see the loss too, which may use parameters outside of the model's ``forward``."""

    def __init__(self, model: nn.Module, loss_fn: Callable[[Any, Any], Tensor]) -> None:
        super().__init__()
        self.model = model
        self.compute = partial(loss_fn, model)
        set_ignored_by_ddp(self, [f"model.{name}" for name in ignored_by_ddp(model)])

    def forward(self, batch: object) -> Tensor:
        return self.compute(batch)


def _gather(value: object) -> list[Any]:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def _to_float64(x: Tensor) -> Tensor:
    if not x.is_floating_point():
        return x
    return x.detach().double().requires_grad_(x.requires_grad)


def _seed(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
