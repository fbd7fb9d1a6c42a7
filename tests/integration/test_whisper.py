"""Tests distributed transcription with a small, randomly initialized Whisper on GPUs."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils.data import DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples
from tests.support import accelerator


def small_whisper() -> Any:
    """Keep the real vocabulary, and suppress as many tokens as the real checkpoints do."""
    from transformers import WhisperConfig, WhisperForConditionalGeneration

    options: dict[str, Any] = {"d_model": 16, "max_source_positions": 8, "init_std": 0.5}
    for side in ("encoder", "decoder"):
        options |= {f"{side}_layers": 1, f"{side}_attention_heads": 2, f"{side}_ffn_dim": 16}
    torch.manual_seed(0)
    model: Any = WhisperForConditionalGeneration(WhisperConfig(vocab_size=51_865, **options))
    model.generation_config.suppress_tokens = list(range(88))
    return model.eval()


@pytest.mark.slow
@accelerator.ranks(2)
def test_gathered_transcripts_match_a_single_process(rank: int, world_size: int) -> None:
    torch.backends.cudnn.allow_tf32 = False  # The reference runs its convolutions on the CPU.
    exchange = Exchange(Ring, RawDDPAdapter())
    model = small_whisper()
    clips: Any = torch.randn(3, model.config.num_mel_bins, 16)
    expected = model.generate(clips, max_new_tokens=4)
    assert len(expected.unique(dim=0)) == len(clips)

    ids: list[int] = list(DistributedSampler(clips, world_size, rank, shuffle=False))
    tokens = model.cuda().generate(clips[ids].cuda(), max_new_tokens=4)
    transcripts = gather_samples([tokens], exchange, ids=ids)
    assert transcripts.is_cuda
    assert transcripts.tolist() == expected.tolist()
