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
from collectives._utils.torch_internals import pytree, resume_from_snapshot

State = dict[str, Any]

_STAGES = ("ready", "started", "processed", "completed")


def record_accumulation(checkpoint: State, accumulate_grad_batches: int) -> None:
    """Save the number of batches per optimizer step, which may be different when we resume."""
    for position in _find_positions(_find_loaders(checkpoint)):
        position["accumulate"] = accumulate_grad_batches


def correct_progress(checkpoint: State, accumulate_grad_batches: int) -> None:
    """Make a checkpoint point at the first batch that its weights haven't been trained on."""
    loaders = _find_loaders(checkpoint)
    positions = _find_positions(loaders)
    if not positions:
        return
    epochs = checkpoint["loops"]["fit_loop"]["epoch_progress"]
    batches = checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"]
    count = batches["current"]["ready"]
    epoch = epochs["current"]["started"] - 1
    is_between_epochs = epochs["current"]["processed"] > epoch
    has_batches_left = not batches["is_last_batch"] or batches["current"]["processed"] < count
    our_loaders = list(filter(_find_positions, loaders))

    if has_batches_left and (count > 0 or not is_between_epochs):
        _set_counts(epochs, epoch, ("processed", "completed"))
        if len(our_loaders) == len(loaders):  # We can't rewind other loaders.
            # A checkpoint that's saved after fit returns doesn't record the accumulation.
            accumulate = positions[0].get("accumulate", accumulate_grad_batches)
            _rewind_to_optimizer_step(batches, accumulate)
        # A loader is ahead of the Trainer if a batch failed to load, and is reset when fit returns.
        for loader in our_loaders:
            _move(loader, epoch, batches["current"]["ready"])
    elif is_between_epochs or batches["current"]["completed"] < count:
        _start_next_epoch(epochs, batches)
        for loader in our_loaders:
            loader.clear()  # StatefulDataLoader ignores an empty state.
    else:
        # Lightning still has to validate or end the epoch, but it asks for another batch first.
        # With limit_train_batches, there would be one.
        for loader in our_loaders:
            _move(loader, epoch, count=None)


def _move(loader: State, epoch: int, count: int | None) -> None:
    """Put a loader after the epoch's first ``count`` batches, or at its end if that's None."""
    resume_from_snapshot(loader)
    for position in _find_positions(loader):
        length = position["num_steps"]
        position["epoch"] = epoch
        position["step"] = length if count is None else count
        if position["step"] > length > 0:  # Lightning cycles through the shorter of two loaders.
            position["step"] %= length


def _rewind_to_optimizer_step(batches: State, accumulate: int) -> None:
    """Repeat the batches since the last optimizer step, since a checkpoint has no gradients."""
    num_applied = batches["current"]["processed"] // accumulate * accumulate
    if num_applied < batches["current"]["ready"]:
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


def _find_loaders(checkpoint: State) -> list[State]:
    loop = checkpoint.get("loops", {}).get("fit_loop", {})
    loaders: list[State] = loop.get("state_dict", {}).get("combined_loader", [])
    return loaders


def _find_positions(state: object) -> list[State]:
    """Return the samplers' state dicts. Their place in a loader's state depends on its workers."""
    return list(filter(_is_position, pytree.tree_leaves(state, is_leaf=_is_position)))


def _is_position(value: object) -> bool:
    return isinstance(value, dict) and STATE_KEY in value
