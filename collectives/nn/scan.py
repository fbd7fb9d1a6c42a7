"""Sequence parallelism for linear recurrences, such as state-space models and linear attention."""

from __future__ import annotations

import torch
from torch import Tensor

from .._engine.entry_points import short_traceback
from .._engine.guards import check_same_samples
from .._operations.pytrees.send import send_trees
from .._protocol.plan import Axis, Plan, Transfer, axis_ranks, find_group
from .._protocol.traits import Traits
from .._utils.precision import upcast, with_dtypes
from .._utils.values import format_arguments
from ..exchange import Exchange


@Traits(uses_every_input="always")
@short_traceback
def scan_states(decay: Tensor, state: Tensor, exchange: Exchange, *, axis: Axis = None) -> Tensor:
    """Return the initial state of this rank's shard for the recurrence ``h = decay * h + input``.

    Each rank first runs the recurrence on its own shard of the sequence, starting from zero. This
    function combines the results with an exclusive prefix scan, which takes ``ceil(log2(n))``
    exchanges on ``n`` ranks. The sequence starts on the first rank of the axis, even if the axis is
    periodic. Inputs in fp16 and bf16 are combined in float32 and rounded once.

    If your fused kernel accepts an initial state, run it from zero, call this function, and run it
    again from the result. For causal linear attention, the state is ``k.T @ v`` and the decay is
    one. The shards can have different lengths.

    Every rank must call this with the same shapes. Gradients flow to ``decay`` and ``state`` on the
    preceding ranks. If any rank might not use the result, call ``join`` on the loss. If a rank's
    shard is empty, pass ones for ``decay`` and zeros for ``state``.

    Args:
        decay: The product of the decays over this rank's shard. Must be broadcastable with
            ``state``.
        state: The final state of this rank's shard, computed from a zero initial state.
        exchange: The Exchange over the ranks that share the sequence.
        axis: The mesh axis that the sequence is sharded along. Optional if there is only one.

    Returns:
        The state just before this rank's shard begins. On the first rank, this is zero.

    Raises:
        TopologyError: If the axis does not exist.
        ExchangeMismatch: If a sampler may give the ranks different samples (see
            :attr:`Exchange.check_samples <collectives.Exchange.check_samples>`).
        ExchangeError: If communication fails or the calls don't match across ranks.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     # Two steps of h = h / 2 + 1 per rank take a zero state to 1.5.
        ...     return scan_states(torch.tensor(0.25), torch.tensor(1.5), exchange).item()
        >>> simulate(3, program)
        [0.0, 1.5, 1.875]

    Source: Hillis and Steele 1986, "Data parallel algorithms"; MPI_Exscan.
    """
    group = find_group(exchange.topology, exchange.rank, axis, "scan_states")
    check_same_samples(exchange._endpoint.handle, "scan_states", axis)
    ranks = group.ranks
    position = group.position
    initial = torch.zeros_like(decay * state)
    dtype = initial.dtype
    inputs = [decay, state]
    decay = upcast(decay)
    state = upcast(state)
    initial = upcast(initial)
    # Loop invariant: running the recurrence over the preceding `distance - 1` shards turns a state
    # h into `gain * h + initial`. Each iteration extends that range. For example, rank 7 first
    # accounts for shard 6, then for shards 4 and 5, and then for shards 0 to 3.
    gain = torch.ones_like(decay)
    distance = 1
    while distance < len(ranks):
        source = None
        if position >= distance:
            source = ranks[position - distance]
        destination = None
        if position + distance < len(ranks):
            destination = ranks[position + distance]
        arguments = format_arguments(distance=distance, axis=group.axis_name)
        plan = Plan(
            name="scan_states",
            sends=(Transfer(destination),),
            receives=(Transfer(source),),
            arguments=with_dtypes(arguments, inputs),
            ranks=axis_ranks(group),
        )
        # Append this rank's shard to get the combined gain and state for `distance` shards.
        outgoing = (decay * gain, decay * initial + state)
        ((source_gain, source_state),) = send_trees(exchange, plan, [outgoing])
        if source is None:
            initial = initial + source_state  # Adding these zeros keeps the exchange in the graph.
        else:
            initial = gain * source_state + initial
            gain = gain * source_gain
        distance *= 2
    return initial.to(dtype)
