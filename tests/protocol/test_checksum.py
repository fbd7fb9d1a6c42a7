"""An uneven ``all_to_all`` on GPUs compares the sizes of all pairs in a few rounds."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from collectives import Exchange, Ring, functional
from collectives.errors import ExchangeMismatch
from collectives.testing import SimulatedAdapter, Simulation, simulate
from tests.support.docs import advises
from tests.support.simulated_nccl import sent_envelopes, use_simulated_nccl


def ring_on_nccl(adapter: SimulatedAdapter) -> Exchange:
    ring = Exchange(Ring, adapter)
    use_simulated_nccl(ring)
    return ring


def random_counts(size: int) -> Tensor:
    """Return the size of each part, by sender and receiver."""
    return torch.randint(3, (size, size), generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("size", "envelopes", "peers"), [(8, 8, 4), pytest.param(256, 24, 12, marks=pytest.mark.slow)]
)
def test_envelopes_of_both_passes_grow_with_the_logarithm(
    size: int, envelopes: int, peers: int
) -> None:
    counts = random_counts(size)
    ranks = torch.arange(float(size))

    def program(adapter: SimulatedAdapter) -> None:
        ring = ring_on_nccl(adapter)
        sizes = counts[ring.rank]
        cat_sizes = counts[:, ring.rank]
        x = torch.full((int(sizes.sum()),), float(ring.rank), requires_grad=True)
        y = ring.all_to_all(x, sizes=sizes.tolist(), cat_sizes=cat_sizes.tolist())
        ring.join(ring.rank * y.sum()).backward()
        assert_close(y, ranks.repeat_interleave(cat_sizes))
        assert_close(x.grad, ranks.repeat_interleave(sizes))
        assert sent_envelopes(ring).total() <= envelopes
        assert len(sent_envelopes(ring)) <= peers

    simulate(size, program)


def test_frozen_inputs_and_unused_results_are_reported_alongside_the_checksum() -> None:
    counts = random_counts(5)

    def program(adapter: SimulatedAdapter) -> None:
        ring = ring_on_nccl(adapter)
        sizes = counts[ring.rank].tolist()
        used = torch.ones(sum(sizes), requires_grad=ring.rank == 3)
        unused = torch.ones(sum(sizes), requires_grad=True)
        results = ring.all_to_all((used, used.detach(), unused), sizes=sizes)
        assert [y.requires_grad for y in results] == [True, False, True]
        ring.join(results[0].sum()).backward()
        assert_close(used.grad, torch.ones_like(used) if ring.rank == 3 else None)
        assert unused.grad is None

    simulate(5, program)


# ---- Wrong sizes ---------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 4, pytest.param(7, marks=pytest.mark.slow)])
def test_every_rank_names_the_pair_that_disagrees(size: int) -> None:
    counts = random_counts(size)

    def program(adapter: SimulatedAdapter, sender: int, receiver: int) -> None:
        ring = ring_on_nccl(adapter)
        sizes = counts[ring.rank].tolist()
        cat_sizes = counts[:, ring.rank].tolist()
        if ring.rank == receiver:
            cat_sizes[sender] = 7
        message = (
            rf"rank {sender} sends .*size {counts[sender, receiver]}\b.* rank {receiver} "
            ".*size 7 .*all_to_all"
        )
        with pytest.raises(ExchangeMismatch, match=message):
            ring.all_to_all(torch.ones(sum(sizes)), sizes=sizes, cat_sizes=cat_sizes)

    for seed, (sender, receiver) in enumerate(permutations(range(size), 2)):
        simulation = Simulation(size, seed=seed)
        simulation.run(program, sender, receiver)
        assert simulation.traffic == {}


def test_mistakes_of_several_pairs_do_not_cancel() -> None:
    """Passing ``sizes`` as ``cat_sizes`` leaves the totals of each rank and each pair right."""

    def program(adapter: SimulatedAdapter) -> None:
        sizes = [(peer - adapter.rank) % 3 for peer in range(3)]
        ring_on_nccl(adapter).all_to_all(torch.ones(3), sizes=sizes, cat_sizes=sizes)

    with pytest.raises(ExchangeMismatch, match="the sizes differ"):
        simulate(3, program)


def test_mistakes_in_several_tensors_do_not_cancel() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        lengths = [5, 3, 5] if adapter.rank else [5, 5, 3]
        ring_on_nccl(adapter).all_to_all(tuple(map(torch.ones, lengths)), shapes="same")

    with pytest.raises(ExchangeMismatch, match=r"the sizes differ.*\n.*shapes='discover'"):
        simulate(2, program)


@pytest.mark.parametrize("on_nccl", [False, True])
def test_fixes_for_wrong_cat_sizes(on_nccl: bool) -> None:
    def program(adapter: SimulatedAdapter, cat_sizes: Sequence[list[int] | None]) -> list[int]:
        ring = ring_on_nccl(adapter) if on_nccl else Exchange(Ring, adapter)
        x = torch.arange(3) + 10 * ring.rank
        return ring.all_to_all(x, sizes=[1, 2], cat_sizes=cat_sizes[ring.rank]).tolist()

    with pytest.raises(
        ExchangeMismatch, check=advises(r"cat_sizes= (must list|lists) .* shapes='discover'")
    ):
        simulate(2, program, [[1, 2], [2, 2]])
    expected = [[0, 10], [1, 2, 11, 12]]
    assert simulate(2, program, [[1, 1], [2, 2]]) == expected
    assert simulate(2, program, [None, None]) == expected


@pytest.mark.parametrize("wrong_sizes", [[2, 1], [1, 1]])
def test_fix_for_chunks_that_differ_along_dim(wrong_sizes: list[int]) -> None:
    whole = torch.arange(9).view(3, 3)

    def program(adapter: SimulatedAdapter, sizes_of_rank_1: list[int]) -> Tensor:
        sizes = sizes_of_rank_1 if adapter.rank else [1, 2]
        x = whole[: sum(sizes)].tensor_split(2, dim=1)[adapter.rank]
        return functional.all_to_all(x, dim=0, cat_dim=1, sizes=sizes)

    with pytest.raises(
        ExchangeMismatch, check=advises("If cat_dim is different from dim, pass the same sizes=")
    ):
        simulate(2, program, wrong_sizes)
    assert_close(simulate(2, program, [1, 2]), whole.split([1, 2]))
