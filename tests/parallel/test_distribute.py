"""from_local and to_local convert between a rank's rows and a tensor that no rank holds."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from lightning import LightningModule, Trainer
from torch import Tensor, nn
from torch.autograd import grad
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler, rank_local
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.parallel import (
    ShardedTensor,
    domain_parallel,
    from_local,
    full_tensor,
    shard,
    to_local,
)
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.convnets import UNet, flat_gradients, relative_error
from tests.support.docs import advises
from tests.support.lightning_runners import GroupEnvironment
from tests.support.sharded import Function, gather_debug_mode, noise

# The numbers of rows, and of columns, of the ranks along each axis.
Cuts = tuple[Sequence[int], ...]
CUTS: list[Cuts] = [
    ([36],),
    ([17, 19],),
    ([16, 3, 17],),
    ([0, 20, 16],),
    ([9, 0, 1, 26, 0],),
    ([15, 21], [12, 8]),
    ([0, 36], [7, 13]),
]
FIELD = noise(2, 3, 36, 20)
LABELS = noise(2, 5, 36, 20).argmax(1)


def mesh_of(cuts: Cuts) -> Mesh:
    return Mesh(tuple(len(counts) for counts in cuts))


def dims_of(cuts: Cuts) -> dict[int, int]:
    return {axis - 2: axis for axis in range(len(cuts))}


def rows_of(x: Tensor, cuts: Cuts, rank: int) -> Tensor:
    for axis, position in enumerate(mesh_of(cuts).coords(rank)):
        x = x.split(list(cuts[axis]), axis - 2)[position]
    return x.clone(memory_format=torch.contiguous_format)


def make_unet() -> nn.Module:
    torch.manual_seed(0)
    return UNet(2).double()


class Allocations(TorchDispatchMode):
    """Records the plain tensors that any operator takes or returns, also inside of the rules."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.largest_bytes = 0
        self.has_full_field = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(issubclass(cls, ShardedTensor) for cls in types):
            return NotImplemented
        result = func(*args, **kwargs or {})
        for x in tree_leaves((args, result)):
            if type(x) is Tensor and not x.is_meta and 0 not in x.stride():
                self.largest_bytes = max(self.largest_bytes, x.untyped_storage().nbytes())
                self.has_full_field |= x.shape[-2:] == FIELD.shape[-2:]
        return result


@pytest.mark.sample("([0, 20, 16],)")
@pytest.mark.parametrize("cuts", CUTS, ids=str)
def test_unet_has_the_gradients_of_single_process_without_the_full_field(cuts: Cuts) -> None:
    original = make_unet()

    def program(adapter: Adapter) -> tuple[Tensor, Allocations]:
        exchange = Exchange(mesh_of(cuts), adapter)
        model = domain_parallel(copy.deepcopy(original), exchange, dims=dims_of(cuts))
        rows = [rows_of(x, cuts, exchange.rank) for x in (FIELD, LABELS)]
        with Allocations() as allocations:
            field, labels = (from_local(x, exchange, dims_of(cuts)) for x in rows)
            cross_entropy(model(field), labels).backward()
        return flat_gradients(model), allocations

    size = mesh_of(cuts).size
    with gather_debug_mode("error"):
        results = simulate(size, program)
    with Allocations() as full:
        cross_entropy(original(FIELD), LABELS).backward()
    mean = torch.stack([gradients for gradients, _ in results]).mean(0)
    assert relative_error(mean, flat_gradients(original)) < 1e-10
    for _, allocations in results:
        assert allocations.has_full_field == (size == 1)
        assert allocations.largest_bytes <= full.largest_bytes * (1 / size + 0.12)


class Segmenter(LightningModule):
    """Each rank loads only its own rows of each sample."""

    def __init__(self, cuts: Cuts) -> None:
        super().__init__()
        self.cuts = cuts
        self.exchange = Exchange(mesh_of(cuts), LightningAdapter(self))
        self.model = domain_parallel(make_unet(), self.exchange, dims=dims_of(cuts))

    def train_dataloader(self) -> Any:
        rows = [rows_of(x, self.cuts, self.global_rank) for x in (FIELD, LABELS)]
        samples = list(zip(*rows, strict=True))
        axes = list(range(len(self.cuts)))
        sampler = distributed_sampler(samples, self.exchange, replicate=axes, shuffle=False)
        return DataLoader(samples, sampler=sampler)  # type: ignore[arg-type]

    def training_step(self, batch: list[Tensor]) -> Tensor:
        field, labels = (from_local(x, self.exchange, dims_of(self.cuts)) for x in batch)
        return cross_entropy(self.model(field), labels)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


@pytest.mark.sample("ranks=3")
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(3, 4, timeout=90)
def test_unet_trains_under_a_trainer(world_size: int) -> None:
    module = Segmenter(([15, 21], [12, 8]) if world_size == 4 else ([20, 0, 16],))
    options: Any = {"accelerator": "cpu", "devices": world_size, "plugins": GroupEnvironment()}
    with gather_debug_mode("error"):
        Trainer(max_epochs=2, barebones=True, **options).fit(module)

    expected = make_unet()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1, momentum=0.9)
    for index in (0, 1, 0, 1):
        optimizer.zero_grad()
        cross_entropy(expected(FIELD[index, None]), LABELS[index, None]).backward()
        optimizer.step()
    torch.testing.assert_close(module.model.state_dict(), expected.state_dict(), rtol=0, atol=1e-10)


class Stitcher(LightningModule):
    def __init__(self, dim: int, check: bool) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.weight = nn.Parameter(torch.ones(()))
        self.options: Any = {"dims": {dim: "ring"}, "check": check}

    def training_step(self, batch: Tensor) -> Tensor:
        rows = batch + self.global_rank
        return from_local(rows, self.exchange, **self.options).sum() * self.weight

    validation_step = test_step = predict_step = training_step

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters())


@pytest.mark.sample("ranks=2-fit")
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("method", ["fit", "validate", "test", "predict"])
def test_the_trainers_own_sampler_cannot_join_different_samples(method: str) -> None:
    def run(module: Stitcher, batch_size: int | None = 1) -> None:
        options: Any = {"accelerator": "cpu", "devices": 2, "plugins": GroupEnvironment()}
        trainer = Trainer(
            max_epochs=1, barebones=True, limit_val_batches=int(method != "fit"), **options
        )
        samples: Any = FIELD
        getattr(trainer, method)(module, DataLoader(samples, batch_size=batch_size))

    run(Stitcher(dim=0, check=True))
    run(Stitcher(dim=2, check=False))
    # Without a batch dimension, the first one belongs to the sample.
    dim, batch_size = (0, None) if method == "test" else (2, 1)
    with pytest.raises(ExchangeMismatch, match="different samples to the ranks along 'ring'"):
        run(Stitcher(dim, check=True), batch_size)


def make_trainer(**options: Any) -> Trainer:
    options |= {"accelerator": "cpu", "devices": 2, "plugins": GroupEnvironment()}
    return Trainer(max_epochs=1, barebones=True, limit_val_batches=0, **options)


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("has_generator", [False, True])
def test_each_rank_cannot_shuffle_by_itself(rank: int, has_generator: bool) -> None:
    def run(generator: torch.Generator | None) -> None:
        samples: Any = FIELD
        loader = DataLoader(samples, shuffle=True, generator=generator)
        make_trainer(use_distributed_sampler=False).fit(Stitcher(dim=2, check=True), loader)

    run(torch.Generator().manual_seed(0))
    with pytest.raises(ExchangeMismatch, match="different samples to the ranks along 'ring'"):
        run(torch.Generator().manual_seed(rank) if has_generator else None)


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(2, timeout=60)
def test_all_loaders_are_checked(rank: int) -> None:
    class SecondOfTwo(Stitcher):
        def training_step(self, batch: Tensor) -> Tensor:
            return super().training_step(batch[1])

    samples: Any = FIELD
    loaders = [
        DataLoader(samples, shuffle=True, generator=torch.Generator().manual_seed(0)),
        DataLoader(samples, sampler=DistributedSampler(samples, num_replicas=2, rank=rank)),
    ]
    with pytest.raises(ExchangeMismatch, match="different samples to the ranks along 'ring'"):
        make_trainer(use_distributed_sampler=False).fit(SecondOfTwo(dim=2, check=True), loaders)


class Masked(LightningModule):
    """Holds a static field, of which each rank needs its own row."""

    mask: Tensor

    def __init__(self, storage: str, rank: int) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.weight = nn.Parameter(torch.ones(()))
        self.rows = slice(rank, rank + 1) if storage == "whole buffer" else slice(None)
        full = torch.tensor([1.0, 2.0])
        if storage == "attribute":
            self.mask = full[rank, None].clone()
        elif storage == "whole buffer":
            self.register_buffer("mask", full)
        else:
            self.register_buffer("mask", full[rank, None].clone())

    def forward(self) -> Tensor:
        mask = from_local(self.mask[self.rows].expand(2, -1), self.exchange, {1: "ring"})
        assert mask.tolist() == [[1, 2]] * 2
        return mask.sum() * self.weight

    def training_step(self, _batch: object) -> Tensor:
        return self.forward()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters())


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("loop", ["Trainer", "plain"])
def test_rows_that_ddp_has_overwritten_are_rejected(rank: int, loop: str) -> None:
    def run(storage: str) -> None:
        model = Masked(storage, rank)
        if loop == "Trainer":
            make_trainer().fit(model, [0])
        else:
            ddp = DistributedDataParallel(model)
            ddp().backward()

    run("attribute")
    run("whole buffer")
    with pytest.raises(ArgumentError, match="'mask', which DDP overwrites"):
        run("local buffer")


@accelerator.ranks(3)
def test_from_local_on_an_accelerator_does_not_synchronize() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    rows = rows_of(FIELD, ([20, 0, 16],), exchange.rank).to(accelerator.device())
    for step in range(2):
        with accelerator.host_syncs() as syncs:
            differences = from_local(rows, exchange, {2: "ring"}).diff(dim=2).abs().mean()
        assert step == 0 or syncs == []
        torch.testing.assert_close(differences.cpu(), FIELD.diff(dim=2).abs().mean())


@accelerator.ranks(5)
def test_half_precision_sums_on_an_accelerator_are_rounded_once(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    # In bf16, adding 1 to 256 has no effect, but adding 4 is exact.
    rows = torch.full((1, 1), 1 if rank else 256, dtype=torch.bfloat16, device=exchange.device)
    x = from_local(rows, exchange, {0: "ring"})
    assert x.sum().item() == 260
    assert (x.T @ torch.ones_like(x)).item() == 260


@pytest.mark.parametrize("cuts", CUTS, ids=str)
def test_rows_stay_where_they_are(cuts: Cuts) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(mesh_of(cuts), adapter)
        rows = rows_of(FIELD, cuts, exchange.rank)
        x = from_local(rows, exchange, dims_of(cuts))
        assert x.shape == FIELD.shape
        assert to_local(x).equal(rows)
        assert full_tensor(x).equal(FIELD)

    simulate(mesh_of(cuts).size, program)


def test_other_axes_hold_other_samples_of_other_sizes() -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Mesh((2, 2), axes=("data", "y")), adapter)
        rows = torch.full((exchange.rank,), exchange.rank)
        return full_tensor(from_local(rows, exchange, {0: "y"})).tolist()

    assert simulate(4, program) == [[1], [1], [2, 2, 3, 3, 3], [2, 2, 3, 3, 3]]


@pytest.mark.parametrize("channels_last", [(0, 1, 2), (0, 2), (0,), ()], ids=str)
def test_all_ranks_agree_on_the_memory_format(channels_last: tuple[int, ...]) -> None:
    def program(adapter: Adapter) -> tuple[int, ...]:
        exchange = Exchange(Ring, adapter)
        rows = rows_of(FIELD, ([35, 0, 1],), exchange.rank)
        if exchange.rank in channels_last:
            rows = rows.to(memory_format=torch.channels_last)
        x = from_local(rows, exchange, {2: 0})
        assert full_tensor(x.flatten(1)).equal(FIELD.flatten(1))
        return x.stride()

    expected = FIELD.to(memory_format=torch.channels_last) if 2 in channels_last else FIELD
    assert simulate(3, program) == [expected.stride()] * 3


def test_a_rank_whose_rows_do_not_require_grad_takes_part_in_backward() -> None:
    cuts = ([20, 0, 16],)
    full = FIELD.clone().requires_grad_()
    full.diff(dim=2).square().sum().backward()

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        rows = rows_of(FIELD, cuts, exchange.rank).requires_grad_(exchange.rank == 0)
        x = from_local(rows, exchange, {2: 0}, reduction="sum")
        x.mul_(2).div_(2).diff(dim=2).square().sum().backward()
        assert rows.requires_grad == (exchange.rank == 0)
        if exchange.rank == 0 and full.grad is not None:
            torch.testing.assert_close(rows.grad, rows_of(full.grad, cuts, 0))

    simulate(3, program)


@pytest.mark.parametrize("size", [1, 2])
def test_the_rows_may_be_overwritten_before_backward(size: int) -> None:
    def program(adapter: Adapter) -> float:
        buffer = torch.ones(3)
        weight = torch.ones((), requires_grad=True)
        loss = (from_local(buffer, Exchange(Ring, adapter), {0: 0}) * weight).sum()
        buffer.fill_(5)
        return grad(loss, weight)[0].item()

    assert simulate(size, program) == [3 * size] * size


class Sandwich(nn.Module):
    """Has parameters that see only local rows, before and after a part that is sharded."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Linear(20, 20, dtype=torch.float64)
        self.mixer = nn.Conv2d(3, 3, 3, padding=1, dtype=torch.float64)
        self.head = nn.Linear(20, 1, dtype=torch.float64)

    def forward(self, rows: Tensor, exchange: Exchange) -> Tensor:
        x = from_local(self.encoder(rows), exchange, {2: 0}, reduction="mean")
        loss: Tensor = self.head(to_local(self.mixer(x), reduction="mean")).square().mean()
        return loss


@pytest.mark.ranks(1, 2, 3)
def test_local_means_under_ddp_have_the_gradient_of_single_process(world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = Sandwich()
    expected = Sandwich()
    ddp = DistributedDataParallel(model)
    ddp(FIELD.chunk(world_size, 2)[exchange.rank], exchange).backward()
    expected.head(expected.mixer(expected.encoder(FIELD))).square().mean().backward()
    assert relative_error(flat_gradients(model), flat_gradients(expected)) < 1e-10


def test_following_the_hints_about_reduction_gives_the_single_process_gradient() -> None:
    def gradient(x: Tensor, middle: Function) -> Tensor:
        weights = torch.tensor([2.0, 3.0], requires_grad=True)
        (middle(x * weights[0]) * weights[1]).square().mean().backward()
        assert weights.grad is not None
        return weights.grad

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        x = shard(torch.arange(4.0), exchange, {0: "ring"})  # The shards are uneven.

        def round_trip(y: Tensor, reduction: Any) -> Tensor:
            local = to_local(y, reduction="sum")
            return from_local(local, exchange, {0: "ring"}, reduction=reduction)

        with pytest.raises(ArgumentError, match="from the sharded tensor without calling to_local"):
            gradient(x, to_local)
        with pytest.raises(
            ArgumentError, check=advises("came from to_local. Use local_map instead")
        ):
            gradient(x, lambda y: round_trip(y, None))
        return torch.stack([gradient(x, lambda y: y), gradient(x, lambda y: round_trip(y, "sum"))])

    expected = gradient(torch.arange(4.0), lambda y: y)
    for averaged in torch.stack(simulate(3, program)).mean(0):
        torch.testing.assert_close(averaged, expected)


class LearnedField(nn.Module):
    """Stores one rank's shard of a trainable field."""

    def __init__(self, local: Tensor) -> None:
        super().__init__()
        self.field = nn.Parameter(local.clone())
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, exchange: Exchange, reduction: Any = None) -> Tensor:
        field = from_local(self.field, exchange, {0: "ring"}, reduction=reduction)
        return (self.scale * field).square().mean()


@pytest.mark.ranks(3)
def test_following_the_hints_for_a_trainable_shard_under_ddp(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    full = torch.arange(6.0)
    local = full.chunk(3)[rank]
    with pytest.raises(ArgumentError, match=r"If you train the shard.*mark it with rank_local"):
        DistributedDataParallel(LearnedField(local))(exchange)

    model = LearnedField(local)
    rank_local(model, exchange, "field", samples="same")
    ddp = DistributedDataParallel(model)
    with pytest.raises(ArgumentError, check=advises("or rank_local. Pass reduction='mean'")):
        ddp(exchange)
    loss = ddp(exchange, "mean")
    loss.backward()
    torch.testing.assert_close(loss, full.square().mean())
    torch.testing.assert_close(model.field.grad, 2 * local / len(full))


@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_first_and_second_derivatives_of_local_losses(reduction: Any, size: int) -> None:
    reduce = getattr(torch, reduction)

    def derivatives(localize: Function) -> tuple[Tensor, Tensor]:
        x = FIELD.clone().requires_grad_()
        (first,) = grad(reduce(localize(x.sin()).pow(3)), x, create_graph=True)
        (second,) = grad(first.square().sum(), x)
        return first.detach(), second

    def program(adapter: Adapter) -> tuple[Tensor, Tensor]:
        exchange = Exchange(Ring, adapter)
        return derivatives(lambda y: to_local(shard(y, exchange, {2: 0}), reduction=reduction))

    for actual in simulate(size, program):
        torch.testing.assert_close(actual, derivatives(lambda y: y), rtol=1e-10, atol=0)


@pytest.mark.parametrize("size", [1, 2])
def test_a_gradient_needs_a_reduction(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        y = shard(FIELD.clone().requires_grad_(), exchange, {2: 0})
        with pytest.raises(ArgumentError, check=advises(r'to_local\(y, reduction="mean"\)')):
            to_local(y)
        with pytest.raises(ArgumentError, match="must be 'mean' or 'sum'"):
            to_local(y, reduction="none")  # type: ignore[arg-type]
        rows = torch.ones(2, requires_grad=exchange.rank == 0)
        with pytest.raises(ArgumentError, check=advises("Pass reduction='mean'")):
            from_local(rows, exchange, {0: 0})
        with torch.no_grad():
            assert to_local(y).size(2) == 36 // size
            assert from_local(rows, exchange, {0: 0}).sum() == 2 * size

    simulate(size, program)


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_rows_that_require_grad_cannot_be_written_to(reduction: Any) -> None:
    def program(adapter: Adapter) -> None:
        y = shard(FIELD.clone().requires_grad_(), Exchange(Ring, adapter), {2: 0})
        with pytest.raises(RuntimeError, match="is a view"):
            to_local(y, reduction=reduction).zero_()

    simulate(2, program)


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (torch.ones(2, 4), r"shape=\('ring', 3\)(.|\n)*shape=\('ring', 4\)"),
        (torch.empty(0), r"shape=\('ring',\)"),
        (torch.ones(2, 3).double(), "torch.float64"),
    ],
)
def test_shards_that_do_not_fit_together_are_shown(second: Tensor, message: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        from_local(second if exchange.rank else torch.ones(2, 3), exchange, {0: 0})

    with pytest.raises(ExchangeMismatch, match=message):
        simulate(2, program)


def test_invalid_arguments_raise_on_all_ranks_and_leave_the_exchange_usable() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 2), axes=("y", "x")), adapter)
        dims = {0: "y", 1: "x"}
        with pytest.raises(ExchangeMismatch, match=r"rank 2.* size 2 .*dimension 0.* rank 3"):
            from_local(torch.ones(3 if exchange.rank == 3 else 2, 2), exchange, dims)
        with pytest.raises(ArgumentError, match="expected a tensor, got ndarray"):
            from_local(FIELD.numpy(), exchange, dims)  # type: ignore[arg-type]
        with pytest.raises(ArgumentError, match="to_dense"):
            from_local(torch.eye(2).to_sparse(), exchange, dims)
        with pytest.raises(ArgumentError, match="dims must map"):
            from_local(torch.ones(2), exchange, dims)
        x = from_local(torch.ones(2, 2), exchange, dims)
        with pytest.raises(ArgumentError, match="already sharded"):
            from_local(x, exchange, dims)
        assert x.sum() == 16

    simulate(4, program)
