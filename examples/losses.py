"""Port four contrastive losses to the global batch, and check each against its original.

Each rank only scores its own samples against the gathered ones, so no rank stores the full logits
matrix. The recipes mask duplicate pairs, take negatives from both views (SimCLR), share a queue
(MoCo) and process one block of logits at a time. ``check_port`` simulates the ranks in a single
process, and you can copy it to check your own loss.

    python examples/losses.py
"""

from collections.abc import Callable, Sequence
from copy import deepcopy

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, logsigmoid, normalize
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Ring
from collectives.nn import global_mean
from collectives.testing import simulate


def gather_batch(x: Tensor, ring: Exchange) -> tuple[Tensor, Tensor]:
    """Return all ranks' samples, and the indices of this rank's samples among them."""
    sizes = ring.all_gather(len(x))
    indices = sum(sizes[: ring.rank]) + torch.arange(len(x), device=x.device)
    return ring.all_gather(x, sizes=sizes), indices


def masked_loss(
    queries: Tensor, keys: Tensor, ids: Tensor, ring: Exchange, scale: float = 10.0
) -> Tensor:
    """Leave pairs with the same ID out of each other's loss.

    The built-in losses would treat these pairs as positives instead. Don't add ``label_smoothing=``
    here, because the ``-inf`` logits would make the loss infinite.
    """
    all_keys, targets = gather_batch(keys, ring)
    is_copy = ids[:, None] == ring.all_gather(ids)
    is_copy.scatter_(1, targets[:, None], value=False)  # Don't mask the positive.
    logits = (scale * queries @ all_keys.T).masked_fill(is_copy, -torch.inf)
    return global_mean(cross_entropy(logits, targets, reduction="none"), ring)


def simclr_loss(first: Tensor, second: Tensor, ring: Exchange, scale: float = 10.0) -> Tensor:
    """Use both views of every other sample as negatives.

    It's safe to gather both views as one tensor here, because the indices account for the
    interleaved order.
    """
    views = torch.cat([first, second])
    all_views, indices = gather_batch(views, ring)
    logits = scale * views @ all_views.T
    logits = logits.scatter(1, indices[:, None], -torch.inf)  # A view is not its own negative.
    targets = indices.roll(len(first))  # The positive is the other view of the sample.
    return global_mean(cross_entropy(logits, targets, reduction="none"), ring)


def queue_loss(
    queries: Tensor, keys: Tensor, queue: Tensor, ring: Exchange, scale: float = 10.0
) -> tuple[Tensor, Tensor]:
    """Return the loss with a queue of extra negatives, and the queue for the next step.

    As in MoCo, start with a full queue that's identical on all ranks.
    """
    all_keys, targets = gather_batch(keys, ring)
    candidates = torch.cat([all_keys, queue])  # After the gather, so the queue only counts once.
    logits = scale * queries @ candidates.T
    loss = global_mean(cross_entropy(logits, targets, reduction="none"), ring)
    next_queue = candidates[: len(queue)].detach()  # The new keys push out the oldest keys.
    return loss, next_queue


def sigmoid_loss(queries: Tensor, keys: Tensor, ring: Exchange) -> Tensor:
    """Compute a sigmoid loss over one rank's keys at a time.

    ``ring_pass`` overlaps communication with computation, and ``checkpoint`` makes the backward
    pass recompute the logits instead of storing them.
    """

    # This runs again during backward, so any value that changes until then must be an argument.
    def row_losses(source: int, block: Tensor) -> Tensor:
        logits = 10 * queries @ block.T - 10
        signs = torch.full_like(logits, -1.0)
        if source == ring.rank:  # The local block contains the positives.
            signs.fill_diagonal_(1)
        return -logsigmoid(signs * logits).sum(1)

    losses = queries.new_zeros(len(queries))
    for source, block in ring.ring_pass(keys, shapes="discover"):
        losses = losses + checkpoint(row_losses, source, block, use_reentrant=False)
    return global_mean(losses, ring)


def check_port(
    original: Callable[..., Tensor],
    port: Callable[..., Tensor],
    inputs: Sequence[Tensor],
    sizes: list[int],
) -> None:
    """Check that ``port(*shards, ring)`` has the same value and gradients as ``original(*inputs)``.

    Pass float64 leaf tensors with ``sum(sizes)`` samples each, and choose masks that drop a
    different number of samples on each rank. Simulated ranks share all Python objects, so if your
    loss has state, such as a queue, construct it separately inside ``original`` and ``port``.
    """
    full, shared = deepcopy(inputs), deepcopy(inputs)
    expected = original(*full)
    expected.backward()

    def program(adapter: Adapter) -> Tensor:
        ring = Exchange(Ring(), adapter)
        shards = [x.split(sizes)[ring.rank] for x in shared]
        loss = port(*shards, ring) / ring.size  # Divide to mimic DDP's gradient averaging.
        ring.join(loss).backward()
        return loss.detach()

    actual = sum(simulate(len(sizes), program))
    torch.testing.assert_close(
        [actual, *(x.grad for x in shared)],
        [expected, *(x.grad for x in full)],
        rtol=1e-7,
        atol=1e-12,  # The default tolerance is too loose for a small loss.
    )


def main() -> None:
    torch.manual_seed(0)
    features = normalize(torch.randn(3, 7, 4, dtype=torch.float64), dim=2)
    queries, keys = (x.clone().requires_grad_() for x in features[:2])
    queue = features[2]
    ids = torch.tensor([5, 5, 2, 3, 2, 9, 5])
    targets, diagonal = torch.arange(7), torch.eye(7, dtype=torch.bool)

    # The original single-process losses.
    def masked(queries: Tensor, keys: Tensor, ids: Tensor) -> Tensor:
        is_copy = (ids[:, None] == ids) & ~diagonal
        return cross_entropy((10 * queries @ keys.T).masked_fill(is_copy, -torch.inf), targets)

    def simclr(first: Tensor, second: Tensor) -> Tensor:
        views = torch.cat([first, second])
        logits = (10 * views @ views.T).fill_diagonal_(-torch.inf)
        return cross_entropy(logits, torch.cat([targets + 7, targets]))

    def moco(queries: Tensor, keys: Tensor) -> Tensor:
        return cross_entropy(10 * queries @ torch.cat([keys, queue]).T, targets)

    def sigmoid(queries: Tensor, keys: Tensor) -> Tensor:
        return -logsigmoid((2 * diagonal - 1) * (10 * queries @ keys.T - 10)).sum(1).mean()

    sizes = [4, 0, 3]
    check_port(masked, masked_loss, [queries, keys, ids], sizes)
    check_port(simclr, simclr_loss, [queries, keys], sizes)
    check_port(moco, lambda q, k, ring: queue_loss(q, k, queue, ring)[0], [queries, keys], sizes)
    check_port(sigmoid, sigmoid_loss, [queries, keys], sizes)
    print(f"all four losses match a single process, with batch sizes {sizes}")


if __name__ == "__main__":
    main()
