"""The second import path of :class:`adapters.hf_trainer.HFTrainerAdapter`."""

from adapters.hf_trainer import HFTrainerAdapter

__all__ = ["HFTrainerAdapter"]
