"""The TensorBoard script in ``docs/profiling.md`` logs the traffic."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.docs import run_command, script


@pytest.mark.slow
def test_tensorboard_gets_the_traffic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.chdir(tmp_path)
    Path("train_lightning.py").write_text(script("README.md", "train_lightning.py"))
    Path("train.py").write_text(script("docs/profiling.md", "train_tensorboard.py"))
    run_command("python train.py")
    events = EventAccumulator("logs/lightning_logs/version_0").Reload()

    def series(name: str) -> list[float]:
        return [event.value for event in events.Scalars(f"exchange/{name}")]

    steps = 4
    bytes_per_call = 4 * 8 * 4 * 4  # A rank sends and receives float32[8, 4] in both directions.
    assert series("calls_per_step") == [6] * steps
    assert series("bytes_per_step") == [6 * bytes_per_call] * steps
    assert len(series("wait_fraction")) == steps
