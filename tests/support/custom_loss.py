"""Checks the recipes in the custom loss guide and its example against single-process PyTorch."""

from __future__ import annotations

import ast
from functools import cache
from types import ModuleType

import torch
from torch import Tensor
from torch.nn.functional import normalize, softplus
from torch.testing import assert_close

from collectives import Adapter, Exchange, Ring
from examples.losses import masked_loss, queue_loss, sigmoid_loss, simclr_loss

from .docs import blocks

PAGE = "docs/howto/custom_loss.md"
RECIPES = ["info_nce", "mask", "simclr", "queue", "tokens", "sigmoid"]
IDS = [5, 5, 2, 3, 2, 9, 5]
LENGTHS = [1, 2, 1, 2, 3, 1, 2]
SCALE = 3.0


@cache
def load_guide() -> ModuleType:
    """Return a module with the guide's functions and classes, without running its simulations."""
    tree = ast.parse("".join(code for _, code in blocks(PAGE)))
    tree.body = [node for node in tree.body if not isinstance(node, (ast.Assign, ast.Expr))]
    guide = ModuleType("guide")
    exec(compile(tree, PAGE, "exec"), vars(guide))
    return guide


def diagonal_loss(logits: Tensor) -> Tensor:
    """Return the mean cross-entropy of logits whose positives are on the diagonal."""
    return (logits.logsumexp(1) - logits.diagonal()).mean()


def reference_loss(recipe: str, queries: Tensor, keys: Tensor, queue: Tensor) -> Tensor:
    """Compute the loss over the global batch, without using the guide's code or the library."""
    logits = SCALE * queries @ keys.T
    match recipe:
        case "mask":
            for i, j in [(0, 1), (0, 6), (1, 6), (2, 4)]:  # These pairs have the same id.
                logits[i, j] = logits[j, i] = -torch.inf
        case "simclr":
            losses = []
            for side, across in ((queries, logits), (keys, logits.T)):
                within = (SCALE * side @ side.T).fill_diagonal_(-torch.inf)
                losses.append(diagonal_loss(torch.hstack([across, within])))
            return torch.stack(losses).mean()
        case "queue":
            logits = torch.hstack([logits, SCALE * queries @ queue.T])
        case "tokens":
            documents = [key.view(3, 2)[:n] for key, n in zip(keys, LENGTHS, strict=True)]
            logits = torch.stack([(queries[:, :2] @ x.T).amax(1) for x in documents], dim=1)
        case "sigmoid":
            logits = 10 * queries @ keys.T - 10
            return (softplus(logits).sum() - logits.trace()) / len(logits)
        case _:
            assert recipe == "info_nce"
    return diagonal_loss(logits)


def token_loss(queries: Tensor, keys: Tensor, lengths: list[int], ring: Exchange) -> Tensor:
    """Treat each key as up to three tokens, and score each query by its best-matching token."""
    guide = load_guide()
    longest = max(lengths, default=0)
    documents = keys.unflatten(1, (3, 2))[:, :longest]
    mask = (torch.arange(longest) < torch.tensor(lengths)[:, None]).to(keys.device)
    padded = [guide.pad_tokens(x, ring) for x in (documents, mask)]
    queries, documents, mask = ring.all_gather((queries, *padded))
    scores = torch.einsum("qf,dtf->qdt", queries[:, :2], documents)
    return diagonal_loss(scores.masked_fill(~mask, -torch.inf).amax(2))


def check_recipe(
    adapter: Adapter, recipe: str, sizes: list[int], device: torch.device | str = "cpu"
) -> None:
    """Check the loss and this rank's gradients, splitting seven pairs across ranks by ``sizes``."""
    generator = torch.Generator().manual_seed(0)
    features = normalize(torch.randn(23, 6, dtype=torch.float64, generator=generator))
    all_queries, all_keys, queue = features.split([7, 7, 9])
    expected = reference_loss(
        recipe, all_queries.requires_grad_(), all_keys.requires_grad_(), queue
    )
    expected_gradients = torch.autograd.grad(expected, [all_queries, all_keys])

    guide = load_guide()
    ring = Exchange(Ring, adapter)
    rows = torch.arange(7).split(sizes)[ring.rank]
    queries, keys = (x[rows].detach().to(device).requires_grad_() for x in (all_queries, all_keys))
    match recipe:
        case "info_nce":
            loss = guide.info_nce(queries, keys, ring, SCALE)
        case "mask":
            loss = masked_loss(queries, keys, torch.tensor(IDS)[rows].to(device), ring, SCALE)
        case "simclr":
            loss = simclr_loss(queries, keys, ring, SCALE)
        case "queue":
            loss, next_queue = queue_loss(queries, keys, queue.to(device), ring, SCALE)
            assert_close(next_queue.cpu(), torch.cat([all_keys, queue[:2]]))
            assert not next_queue.requires_grad
        case "tokens":
            loss = token_loss(queries, keys, [LENGTHS[row] for row in rows], ring)
        case "sigmoid":
            loss = sigmoid_loss(queries, keys, ring)
        case _:
            raise ValueError(recipe)
    ring.join(loss / len(sizes)).backward()  # DDP would average the gradients.

    assert_close(
        [loss, queries.grad, keys.grad],
        [expected, *(gradient[rows] for gradient in expected_gradients)],
        rtol=0,
        atol=1e-12,
        check_device=False,
    )
