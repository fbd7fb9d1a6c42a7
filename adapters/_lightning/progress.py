"""Corrects a checkpoint's progress counters to point at the first batch that wasn't trained on.

Depending on when a checkpoint was saved, Lightning resumes in the wrong place:

- After ``max_steps`` or ``should_stop``, it counts the epoch as finished and skips the rest.
- At the end of an epoch, it may start the next one at its last batch, and lose that epoch.
- During gradient accumulation, it skips batches whose gradients were never applied.

Lightning counts each epoch and batch four times, as it becomes ready, started, processed and
completed. A batch's ``on_train_batch_end`` and an epoch's ``on_train_epoch_end`` run between the
last two.
"""

from __future__ import annotations

from typing import Any

type State = dict[str, Any]

_STAGES = ("ready", "started", "processed", "completed")


def correct_progress(loop: State, accumulate_grad_batches: int) -> None:
    """Modify the fit loop's state, which was saved with the given number of batches per step."""
    epochs = loop["epoch_progress"]
    batches = loop["epoch_loop.batch_progress"]
    counts = batches["current"]
    num_started = epochs["current"]["started"]
    has_batches_left = not batches["is_last_batch"] or counts["processed"] < counts["ready"]
    num_applied = counts["processed"]
    if has_batches_left:
        num_applied -= num_applied % accumulate_grad_batches
    is_in_batch_end = counts["completed"] < num_applied
    if is_in_batch_end:  # We count that batch as completed, so the loggers' step must advance too.
        loop["epoch_loop.state_dict"]["_batches_that_stepped"] += 1  # private Lightning API

    if has_batches_left:
        if counts["ready"] > 0:
            _set_counts(epochs, num_started - 1, ("processed", "completed"))
        _set_counts(batches, num_applied, _STAGES)
        batches["is_last_batch"] = False
    elif is_in_batch_end or epochs["current"]["processed"] == num_started:
        # There's no validation or hook left that Lightning would run, so go to the next epoch.
        _set_counts(epochs, num_started, _STAGES)
        _set_counts(batches, num_applied, _STAGES)
        batches["current"] = dict.fromkeys(_STAGES, 0)
        batches["is_last_batch"] = False


def _set_counts(progress: State, count: int, stages: tuple[str, ...]) -> None:
    for stage in stages:
        progress["total"][stage] += count - progress["current"][stage]
        progress["current"][stage] = count
