"""Attention over a sequence on several ranks is that of one process, values and gradients."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError
from collectives.nn import ring_attention, zigzag
from collectives.testing import simulate

SIZES = [1, 2, 3, 5]


def whole(length: int, heads: int = 4, width: int = 3) -> list[Tensor]:
    """Query, key and value of two sequences, and weights of the loss.

    The query has four heads of width 3; the others may have fewer heads, the value another width.
    """
    generator = torch.Generator().manual_seed(length)
    return [
        3 * torch.randn(2, *shape, dtype=torch.float64, generator=generator)
        for shape in [
            (4, length, 3), (heads, length, 3), (heads, length, width), (4, length, width)
        ]
    ]  # fmt: skip


def results(attend: Any, given: list[Tensor]) -> list[Tensor]:
    """The attention and its gradients."""
    *qkv, weights = [x.clone().requires_grad_() for x in given]
    y = attend(*qkv)
    (y * weights).sum().backward()
    return [y.detach(), *[x.grad for x in qkv if x.grad is not None]]


def check_equal(size: int, length: int, *, heads: int = 4, width: int = 3, **options: Any) -> None:
    """Compare with torch; a sequence that does not divide lies unevenly."""
    given, causal = whole(length, heads, width), options.get("causal", False)
    options |= {"shapes": "discover"} if length % (2 * size) else {}
    positions = [torch.arange(length).tensor_split(size)[rank] for rank in range(size)]
    if options.get("zigzag"):
        positions = [zigzag(torch.arange(length), rank, size, dim=0) for rank in range(size)]

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        mine = [x[:, :, positions[exchange.rank]] for x in given]
        return results(lambda q, k, v: ring_attention(q, k, v, exchange, **options), mine)

    parts = zip(*simulate(size, program), strict=True)
    found = [torch.cat(x, 2)[:, :, torch.cat(positions).argsort()] for x in parts]

    def attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        k, v = [x.repeat_interleave(4 // heads, 1) for x in (k, v)]
        return scaled_dot_product_attention(q, k, v, is_causal=causal, scale=options.get("scale"))

    torch.testing.assert_close(found, results(attend, given), rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("length", [30, 60])  # uneven, and even
@pytest.mark.parametrize("options", [{}, {"causal": True}, {"causal": True, "zigzag": True}])
def test_it_is_the_attention_of_one_process(size: int, length: int, options: Any) -> None:
    check_equal(size, length, **options)


@pytest.mark.parametrize("length", [1, 3, 12])  # ranks without any position, too
@pytest.mark.parametrize("options", [{}, {"causal": True}, {"causal": True, "zigzag": True}])
def test_fewer_heads_of_keys_other_widths_and_scales(length: int, options: Any) -> None:
    check_equal(3, length, heads=2, scale=0.2, **options)
    check_equal(3, length, heads=1, width=5, **options)  # which flash attention does not take


def test_tensors_of_any_strides() -> None:
    def program(adapter: Adapter) -> None:
        def attend(*qkv: Tensor) -> Tensor:
            return ring_attention(*qkv, exchange=exchange)  # type: ignore[arg-type, misc]

        exchange, given = Exchange(Ring, adapter), whole(4)
        found = results(lambda *qkv: attend(*[x.mT.contiguous().mT for x in qkv]), given)
        torch.testing.assert_close(found, results(attend, given))

    simulate(2, program)


@pytest.mark.parametrize("size", SIZES)
def test_inside_a_checkpoint(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)

        def attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
            return ring_attention(q, k, v, exchange, causal=True).sin()

        def recomputed(*qkv: Tensor) -> Tensor:
            y: Tensor = checkpoint(attend, *qkv, use_reentrant=False)
            return y

        given = whole(4)
        torch.testing.assert_close(results(recomputed, given), results(attend, given))

    simulate(size, program)


def test_what_autograd_keeps_does_not_grow_with_the_number_of_ranks() -> None:
    def program(adapter: Adapter) -> int:
        exchange, kept = Exchange(Ring, adapter), dict[int, int]()

        def note(x: Tensor) -> Tensor:
            kept[x.untyped_storage().data_ptr()] = x.untyped_storage().nbytes()
            return x

        query, key, value = [x.requires_grad_() for x in whole(64)[:3]]
        with torch.autograd.graph.saved_tensors_hooks(note, lambda x: x):
            y = ring_attention(query, key, value, exchange)
        assert y.requires_grad
        return sum(kept.values())

    assert simulate(5, program) == simulate(1, program) * 5


def test_autocast_does_what_it_does_to_the_attention_of_torch() -> None:
    x = torch.randn(1, 2, 3, 8)

    def program(adapter: Adapter) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            return ring_attention(x, x, x.bfloat16(), Exchange(Ring, adapter))

    with torch.autocast("cpu", torch.bfloat16):
        expected = scaled_dot_product_attention(x, x, x.bfloat16())
    torch.testing.assert_close(simulate(1, program), [expected])


def test_refusals() -> None:
    def program(adapter: Adapter) -> None:
        exchange, (q, k, v, _) = Exchange(Ring, adapter), whole(4)
        for wrong in (
            (q, k[0], v),
            (q, k[:, :3], v[:, :3]),
            (q, k.float(), v),
            (q, k, v[:, :, 1:]),
        ):
            with pytest.raises(ArgumentError, match="expected query, key and value of"):
                ring_attention(*wrong, exchange)
        with pytest.raises(ArgumentError, match="as many keys as queries"):
            ring_attention(q[:, :, 1:], k, v, exchange, causal=True)
        with pytest.raises(ArgumentError, match="ring_attention: needs a periodic axis"):
            ring_attention(q, k, v, Exchange(Ring(2, periodic=False), adapter))
        y = ring_attention(q.requires_grad_(), k, v, exchange)
        with pytest.raises(ArgumentError, match="cannot be differentiated twice"):
            torch.autograd.grad(y.sum(), q, create_graph=True)

    simulate(2, program)
