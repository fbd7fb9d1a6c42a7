"""FSDP2 gets the right gradients or an error, and does not affect the parameters of others."""

from __future__ import annotations

import copy
import gc
import os
from collections.abc import Callable, Iterable
from functools import partial
from threading import Event
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.checkpoint import checkpoint

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives._engine.guards import fsdp_order
from collectives._network.checked_store import CheckedStore, run_store
from collectives._runtime.store_setup import single_process_store
from collectives._utils import torch_internals
from collectives.errors import ExchangeMismatch, MalformedRecord, PeerLost
from tests.support import accelerator
from tests.support.lightning_runners import GroupEnvironment


@pytest.fixture(autouse=True)
def wait_for_slow_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every rank hear of a mismatch, however busy the machine is."""
    monkeypatch.setattr(fsdp_order, "_WAIT_SECONDS", 1000)
    monkeypatch.setattr(fsdp_order, "_TIMEOUT_SECONDS", 1000)


class Net(nn.Module):
    """The layers have equal sizes, so confusing their gradients would raise no error."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(3, 3)
        self.second = nn.Linear(3, 3)
        self.head = nn.Linear(3, 3)

    def forward(self, x: Tensor, between: Callable[[Tensor], Tensor] = torch.tanh) -> Tensor:
        hidden = between(self.first(x))
        loss: Tensor = self.head(self.second(hidden)).square().sum()
        return loss


def world_mesh(device: str = "cpu") -> DeviceMesh:
    return init_device_mesh(device, (dist.get_world_size(),))


def sharded_net(mesh: DeviceMesh | None = None) -> Any:
    """Return a Net whose ``head`` belongs to the root."""
    mesh = mesh or world_mesh()
    model = Net().to(mesh.device_type)
    for module in (model.first, model.second, model):
        fully_shard(module, mesh=mesh)
    return model


def data(rank: int, device: torch.device | str = "cpu") -> Tensor:
    return torch.full((2, 3), 1.0 + rank, device=device)


def full_gradients(model: nn.Module) -> list[Tensor | None]:
    gradients = [parameter.grad for parameter in model.parameters()]
    return [x.full_tensor().cpu() if isinstance(x, DTensor) else x for x in gradients]


def assert_averages(model: nn.Module, reference: nn.Module, losses: Iterable[Tensor]) -> None:
    torch.stack(list(losses)).mean().backward()
    torch.testing.assert_close(full_gradients(model), full_gradients(reference))


def chain_loss(exchange: Exchange, model: nn.Module, *, hint: bool) -> Tensor:
    """Rank 0 passes plain data to ``second``, and the others a tensor from their left neighbor."""

    def between(hidden: Tensor) -> Tensor:
        received = exchange.shift(hidden)
        if exchange.rank == 0:
            return data(0, exchange.device).requires_grad_(hint)
        return received

    return exchange.join(model(data(exchange.rank, exchange.device), between))


def assert_chain_gradients(model: nn.Module, size: int) -> None:
    reference = Net()
    losses = [reference(data(0), lambda _: data(0))]
    losses += [reference(data(rank), lambda hidden: hidden) for rank in range(size - 1)]
    assert_averages(model, reference, losses)


def raises_for(module: str, *, with_grad: str, without_grad: str) -> Any:
    return pytest.raises(
        ExchangeMismatch,
        match=rf"FSDP2 module {module}.* requires grad .*rank {with_grad} .*not"
        rf" .*rank {without_grad}.*requires_grad_\(\)",
    )


# ---- inputs that require grad on only some ranks -------------------------------------------------


def check_fix_and_error(device: str) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net(world_mesh(device))
    chain_loss(exchange, model, hint=True).backward()
    assert_chain_gradients(model, exchange.size)

    model.zero_grad()
    loss = chain_loss(exchange, model, hint=False)
    with raises_for("'second'", with_grad="[12]", without_grad="0"):
        loss.backward()
    assert full_gradients(model) == [None] * 6


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_plain_data_on_one_rank_and_received_tensors_on_the_others() -> None:
    check_fix_and_error("cpu")


@accelerator.ranks(2)
def test_plain_data_and_received_tensors_on_an_accelerator() -> None:
    check_fix_and_error("cuda")


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3)
def test_data_that_requires_grad_on_one_rank(rank: int) -> None:
    """Without the check, the gradients of ``first`` and ``head`` are silently mixed up."""
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net()
    loss = model(data(rank).requires_grad_(rank == 1), exchange.shift)
    with raises_for("'first'", with_grad="1", without_grad="[02]"):
        exchange.join(loss).backward()


@pytest.mark.ranks(2)
def test_a_frozen_model(rank: int) -> None:
    """Only rank 1 would gather the parameters in the backward pass."""
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net().requires_grad_(requires_grad=False)
    received = exchange.shift(data(rank).requires_grad_())
    loss = model(received if rank == 1 else data(rank))
    with raises_for("'first'", with_grad="1", without_grad="0"):
        exchange.join(loss).backward()


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_one_of_two_calls_of_a_module(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    layer = nn.Linear(3, 3)
    fully_shard(layer, mesh=world_mesh())
    received = exchange.shift(data(rank).requires_grad_())
    hidden = layer(received if rank == 1 else data(rank)).tanh()
    with raises_for("FSDPLinear", with_grad="1", without_grad="0"):
        exchange.join(layer(hidden).sum()).backward()


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_a_collective_along_an_axis(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("column", "row"))
    exchange = Exchange.from_device_mesh(mesh)
    model = sharded_net()
    x = data(rank).requires_grad_(rank == 0)
    total = exchange.all_reduce(x, axis="row")
    exchange.join(model(total.requires_grad_())).backward()
    reference = Net()
    assert_averages(model, reference, [reference(data(row) + data(row + 1)) for row in (0, 2)])

    total = exchange.all_reduce(x, axis="row")
    with raises_for("'first'", with_grad="[01]", without_grad="[23]"):
        exchange.join(model(total)).backward()


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning comments on the data loader.
@pytest.mark.ranks(2, timeout=100)
def test_lightning_needs_no_join(rank: int) -> None:
    class Module(pl.LightningModule):
        def configure_model(self) -> None:
            self.exchange = Exchange(Ring, LightningAdapter(self))
            self.net = sharded_net()

        def training_step(self, batch: Tensor) -> Any:
            received = self.exchange.shift(batch.clone().requires_grad_())
            return self.net(received if rank == 1 else batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=1)

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=pl.strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1),
        plugins=[GroupEnvironment()],
        max_steps=1,
        barebones=True,
    )
    with raises_for("'first'", with_grad="1", without_grad="0"):
        trainer.fit(Module(), iter([data(rank)]))


@pytest.mark.slow
@pytest.mark.parametrize("hybrid", [False, True])
@pytest.mark.ranks(4)
def test_exchanges_within_rows(rank: int, hybrid: bool) -> None:
    """Only the first row has a gradient to exchange, and its Exchange ends at that row."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("column", "row"))
    exchange = Exchange(Ring, RawDDPAdapter(mesh.get_group("row")))
    model = sharded_net(mesh if hybrid else None)
    gathered = exchange.all_gather(data(rank).requires_grad_(rank == 0))
    with raises_for("'first'", with_grad="[01]", without_grad="[23]"):
        exchange.join(model(gathered)).backward()


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_the_error_reaches_both_axes_of_a_hybrid_mesh() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net(init_device_mesh("cpu", (2, 2), mesh_dim_names=("column", "row")))
    loss = chain_loss(exchange, model, hint=False)
    with raises_for("'second'", with_grad="[12]", without_grad="0"):
        loss.backward()


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_a_module_that_is_first_used_late_is_compared(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    early = sharded_net()
    late = sharded_net()
    for _ in range(fsdp_order._COMPARED_PASSES + 1):
        exchange.join(early(data(rank), exchange.shift)).backward()
    loss = chain_loss(exchange, late, hint=False)
    with raises_for("'second'", with_grad="1", without_grad="0"):
        loss.backward()


@pytest.mark.ranks(2)
def test_a_rank_that_is_late_finds_the_mismatch(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsdp_order, "_WAIT_SECONDS", 0)
    exchange = Exchange(Ring, RawDDPAdapter())
    layer = nn.Linear(3, 3)
    fully_shard(layer, mesh=world_mesh())
    other_group = dist.new_group()
    received = exchange.shift(data(rank).requires_grad_())
    output = layer(received if rank == 1 else data(rank)).sum()
    loss = exchange.join(output)
    if rank == 0:
        output.register_hook(
            lambda _: dist.barrier(other_group)
        )  # This follows the comparison on rank 0.
        expected: type[Exception] = PeerLost
    else:
        dist.barrier(other_group)
        expected = ExchangeMismatch
    with pytest.raises(expected, match="FSDP2 module FSDPLinear"):
        loss.backward()


BOTH_REMEDIES = r"shift.*only some ranks.*\(rank \d of \d\).*requires_grad_\(\).*detach it on all"


@pytest.mark.sample(1)
@pytest.mark.parametrize("periodic", [True, False])
@pytest.mark.parametrize("frozen", [{1, 2}, {0}], ids=str)
@pytest.mark.ranks(3)
def test_ranks_that_send_a_no_grad_tensor_raise_in_any_step(
    rank: int, frozen: set[int], periodic: bool
) -> None:
    ring = Exchange(Ring(3, periodic=periodic), RawDDPAdapter())
    model = sharded_net()

    def prepare(hidden: Tensor, *, source: int, hint: Callable[[Tensor], Tensor]) -> Tensor:
        return hint(torch.zeros_like(hidden) if source in frozen else hidden)

    def step(hint: Callable[[Tensor], Tensor]) -> None:
        features = []

        def between(hidden: Tensor) -> Tensor:
            features.append(hidden)
            sent = prepare(hidden, source=rank, hint=hint)
            received, _labels = ring.shift((sent, data(rank)))
            return received

        model.zero_grad()
        loss = model(data(rank), between)
        ring.join(loss + features[0].sum()).backward()  # Every rank must use `first`.

    for hint in [Tensor.requires_grad_, Tensor.detach] * 2:
        step(hint)
        reference = Net()
        losses = []
        for source in range(3):
            arrives = periodic or source < 2
            send = partial(prepare, source=source, hint=hint if arrives else torch.zeros_like)
            losses.append(reference(data(source), send) + reference.first(data(source)).sum())
        assert_averages(model, reference, losses)

    # Rank 2 receives what it sends, so it may go on and block in FSDP2 until a peer has exited.
    sees_difference = rank == 1 or (rank == 0 and periodic)
    with pytest.raises(RuntimeError, match=BOTH_REMEDIES if sees_difference else None):
        step(lambda x: x)
    assert full_gradients(model) == [None] * 6
    os._exit(0)


def only_rank_0_sends_a_constant(form: str, device: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    _model = sharded_net(world_mesh(device))
    shifts: dict[str, Callable[[Tensor], Any]] = {
        "blocking": ring.shift,
        "asynchronous": lambda x: ring.shift(x, async_op=True).wait(),
        "functional": functional.shift,
        "checkpoint": partial(checkpoint, ring.shift, use_reentrant=False),
    }
    x = data(ring.rank, ring.device).requires_grad_(ring.rank > 0)
    shifts[form](x.detach())
    dist.barrier()  # Otherwise a slow rank could learn of the error in the call above.
    with pytest.raises((ExchangeMismatch, PeerLost), match=BOTH_REMEDIES):
        _ = ring.all_reduce(shifts[form](x))
    dist.barrier()  # No rank has learned of the error from the exit of a peer.


@pytest.mark.sample(1)
@pytest.mark.parametrize("form", ["blocking", "asynchronous", "functional", "checkpoint"])
@pytest.mark.ranks(4)
def test_ranks_whose_neighbors_agree_detect_the_no_grad_tensor(form: str) -> None:
    only_rank_0_sends_a_constant(form, "cpu")


@pytest.mark.slow
@accelerator.ranks(3)
def test_all_ranks_detect_the_no_grad_tensor_on_an_accelerator() -> None:
    only_rank_0_sends_a_constant("blocking", "cuda")


# ---- correct programs ----------------------------------------------------------------------------


def shifted_losses(reference: Net, size: int) -> list[Tensor]:
    return [reference(data(rank), lambda hidden: hidden) for rank in range(size)]


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_frozen_layers_and_checkpoints_that_change_between_steps(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsdp_order, "_COMPARED_PASSES", 1000)
    exchange = Exchange(Ring, RawDDPAdapter())
    for reentrant in (None, False, True):
        model = sharded_net()
        if reentrant is not None:
            forward = partial(checkpoint, model.second.forward, use_reentrant=reentrant)
            model.second.forward = forward
        for frozen, data_requires_grad in [(False, False), (False, True), (True, False)] * 2:
            if frozen and reentrant:
                continue  # As in one process, torch warns that no input of `second` requires grad.
            reference = Net()
            for net in (model, reference):
                net.zero_grad()
                net.first.requires_grad_(not frozen)
            x = data(rank).requires_grad_(data_requires_grad)
            exchange.join(model(x, exchange.shift)).backward()
            assert_averages(model, reference, shifted_losses(reference, exchange.size))


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_inputs_may_differ_while_gradients_are_only_accumulated() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net()
    for is_last in (False, True):
        loss = chain_loss(exchange, model, hint=is_last)
        model.set_requires_gradient_sync(is_last)
        (loss / 2).backward()
    assert_chain_gradients(model, exchange.size)


@pytest.mark.sample("ranks=2-True")
@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.ranks(2)
def test_inputs_may_differ_if_the_module_is_reduced_last_anyway(rank: int, nested: bool) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = Net()
    reference = copy.deepcopy(model)
    for module in [model.second, model] if nested else [model]:
        fully_shard(module, mesh=world_mesh())
    loss = model(data(rank).requires_grad_(rank == 0), exchange.shift)
    exchange.join(loss).backward()
    assert_averages(model, reference, shifted_losses(reference, exchange.size))


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_pipeline_stages_on_their_own_meshes(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "data"))
    exchange = Exchange(Ring, RawDDPAdapter())
    stage = sharded_net(mesh["data"])
    pairs = [(0, 2), (1, 3)]
    if rank < 2:
        exchange.permute(stage(data(rank)), pairs)
        loss = torch.zeros(())
    else:
        loss = stage(exchange.permute(torch.zeros(()), pairs).expand(2, 3))
    exchange.join(loss).backward()

    references = [Net(), Net()]
    losses = [references[1](references[0](data(source)).expand(2, 3)) for source in range(2)]
    assert_averages(stage, references[rank // 2], losses)


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_ranks_that_join_in_different_steps(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsdp_order, "_WAIT_SECONDS", 0.05)
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net()
    for step in range(4):
        model.zero_grad()
        loss = model(data(rank).requires_grad_(step % 2 == 1), exchange.shift)
        if step >= rank:
            loss = exchange.join(loss)
        loss.backward()
        reference = Net()
        assert_averages(model, reference, shifted_losses(reference, exchange.size))


@pytest.mark.sample("ranks=4-False")
@pytest.mark.parametrize("hybrid", [False, True])
@pytest.mark.ranks(4)
def test_only_the_first_passes_use_the_store(
    rank: int, hybrid: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_requests(*args: Any, **kwargs: Any) -> mock.Mock:
        stores.append(mock.Mock(wraps=run_store(*args, **kwargs).scope("fsdp2")))
        return mock.Mock(scope=lambda _: stores[-1])

    stores: list[mock.Mock] = []
    walk = mock.Mock(wraps=fsdp_order._find_usages)
    monkeypatch.setattr(fsdp_order, "run_store", count_requests)
    monkeypatch.setattr(fsdp_order, "_find_usages", walk)
    exchange = Exchange(Ring, RawDDPAdapter())
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("column", "row"))
    model = sharded_net(mesh if hybrid else None)
    _teacher = sharded_net().requires_grad_(requires_grad=False)  # It is never compared.
    uses_store = []
    for _ in range(6):
        exchange.join(model(data(rank), exchange.shift)).backward()
        uses_store.append(any(store.method_calls for store in stores))
        for store in stores:
            store.reset_mock()
    assert uses_store == [True] * 3 + [False] * 3
    assert walk.call_count == 3


def use_store(store, rank, monkeypatch):
    checked = CheckedStore(store, rank, 2)
    monkeypatch.setattr(fsdp_order, "run_store", lambda *_: mock.Mock(scope=lambda _: checked))


@pytest.mark.slow
@pytest.mark.parametrize("is_gone", [False, True])
@pytest.mark.ranks(2)
def test_training_goes_on_without_the_store(
    rank: int, is_gone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store never responds to rank 0, so rank 1 never hears from rank 0 either."""
    store = mock.Mock()
    store.compare_set.side_effect = dist.DistError if is_gone else lambda *_: Event().wait()
    monkeypatch.setattr(fsdp_order, "_WAIT_SECONDS", 0.05)
    if rank == 0:
        use_store(store, rank, monkeypatch)
        monkeypatch.setattr(fsdp_order, "_TIMEOUT_SECONDS", 1)
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net()
    for _ in range(3):
        model.zero_grad()
        exchange.join(model(data(rank), exchange.shift)).backward()
        reference = Net()
        assert_averages(model, reference, shifted_losses(reference, exchange.size))
    assert len(store.method_calls) == (1 if rank == 0 else 0)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_malformed_record_of_the_check_fails_the_backward_pass(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = single_process_store()
    store.set("1/7", '[0, [["first", "once", false]]]')
    use_store(store, rank, monkeypatch)
    monkeypatch.setattr(torch_internals, "count_collectives", lambda _: 7)
    exchange = Exchange(Ring, RawDDPAdapter())
    loss = exchange.join(sharded_net()(data(rank), exchange.shift))
    dist.barrier()  # Otherwise a rank could learn of the error in its forward pass.
    with pytest.raises(MalformedRecord, match=r"'1/7' in the store \(rank . of 2\) is malformed"):
        loss.backward()


# ---- parameters that FSDP2 does not manage -------------------------------------------------------


def feed_unused_exchange(exchange: Exchange, layer: nn.Module) -> None:
    exchange.shift(layer(data(exchange.rank)))
    exchange.join(torch.zeros(())).backward()


@pytest.mark.sample("ranks=2-False")
@pytest.mark.parametrize("reshard_after_forward", [False, True])
@pytest.mark.ranks(2, 3)
def test_only_managed_parameters_get_zeros(reshard_after_forward: bool) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    plain = nn.Linear(3, 3)
    layer = nn.Linear(3, 3)
    fully_shard(
        layer,
        mesh=world_mesh(),
        reshard_after_forward=reshard_after_forward,
        ignored_params={layer.bias},
    )
    for _ in range(2):
        layer.zero_grad()
        feed_unused_exchange(exchange, nn.Sequential(plain, layer))
        assert full_gradients(plain) == [None, None]
        torch.testing.assert_close(full_gradients(layer), [torch.zeros(3, 3), None])


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_a_deleted_model_leaves_no_trace() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = sharded_net()
    feed_unused_exchange(exchange, model)
    del model
    plain = nn.Linear(3, 3)
    feed_unused_exchange(exchange, plain)
    assert full_gradients(plain) == [None, None]

    gc.collect()
    loss = plain(data(0)).sum()
    assert exchange.join(loss) is loss
