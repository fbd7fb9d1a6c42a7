"""Corrects a checkpoint's progress counters, so that ``global_batch_sampler`` resumes exactly.

Depending on when a checkpoint was saved, Lightning resumes in the wrong place:

- After ``max_steps`` or ``should_stop``, it counts the epoch as finished and skips the rest.
- At the end of an epoch, it may start the next one with the exhausted loader, and lose that epoch.
- During gradient accumulation, it skips batches whose gradients were never applied.

We only change the loaded copy of a checkpoint, and only if a loader saved that sampler's position.
Lightning counts each epoch and batch four times, as it becomes ready, started, processed and
completed. A batch's ``on_train_batch_end`` and an epoch's ``on_train_epoch_end`` run between the
last two.
"""

from __future__ import annotations

from typing import Any

from collectives._data.batch_sampler import STATE_KEY
from collectives._utils.torch_internals import pytree

State = dict[str, Any]

_STAGES = ("ready", "started", "processed", "completed")


def correct_progress(checkpoint: State, accumulate_grad_batches: int) -> None:
    """Make a checkpoint point at the first batch that its weights haven't been trained on."""
    loop = checkpoint.get("loops", {}).get("fit_loop", {})
    loaders = loop.get("state_dict", {}).get("combined_loader", [])
    positions = _find_positions(loaders)
    if not positions:
        return
    epochs = loop["epoch_progress"]
    batches = loop["epoch_loop.batch_progress"]
    count = batches["current"]["ready"]
    if count == 0:
        return
    has_ended_epoch = epochs["current"]["processed"] == epochs["current"]["started"]

    if not batches["is_last_batch"] or batches["current"]["processed"] < count:
        if has_ended_epoch:
            _reopen_epoch(epochs, positions, count)
        if len(loaders) == 1:  # We can't rewind other loaders.
            _rewind_to_optimizer_step(batches, positions[0], accumulate_grad_batches)
    elif has_ended_epoch or batches["current"]["completed"] < count:
        _start_next_epoch(epochs, batches)
        for loader in filter(_find_positions, loaders):
            loader.clear()  # StatefulDataLoader ignores an empty state.
    else:
        # Lightning still has to validate or end the epoch, but it asks for another batch first.
        # With limit_train_batches, there would be one.
        for position in positions:
            if count < position["num_steps"]:
                position["step"] = position["num_steps"]


def _reopen_epoch(epochs: State, positions: list[State], count: int) -> None:
    """Continue an epoch that was cut short after ``count`` batches."""
    epoch = epochs["current"]["started"] - 1
    _set_counts(epochs, epoch, ("processed", "completed"))
    for position in positions:
        if position["step"] == 0:  # Lightning resets its loaders when fit returns.
            position["epoch"] = epoch
            position["step"] = count % position["num_steps"]


def _rewind_to_optimizer_step(batches: State, position: State, accumulate: int) -> None:
    """Repeat the batches since the last optimizer step, since a checkpoint has no gradients."""
    num_applied = batches["current"]["processed"] // accumulate * accumulate
    num_lost = batches["current"]["ready"] - num_applied
    if num_lost > 0:
        position["step"] = max(position["step"] - num_lost, 0)
        _set_counts(batches, num_applied, _STAGES)
        batches["is_last_batch"] = False


def _start_next_epoch(epochs: State, batches: State) -> None:
    _set_counts(epochs, epochs["current"]["started"], _STAGES)
    _set_counts(batches, batches["current"]["ready"], _STAGES)
    batches["current"] = dict.fromkeys(_STAGES, 0)
    batches["is_last_batch"] = False


def _set_counts(progress: State, count: int, stages: tuple[str, ...]) -> None:
    for stage in stages:
        progress["total"][stage] += count - progress["current"][stage]
        progress["current"][stage] = count


def _find_positions(state: object) -> list[State]:
    """Return the samplers' state dicts. Their place in a loader's state depends on its workers."""
    return list(filter(_is_position, pytree.tree_leaves(state, is_leaf=_is_position)))


def _is_position(value: object) -> bool:
    return isinstance(value, dict) and STATE_KEY in value
