"""Train SmolLM2 with direct preference optimization (DPO), sharding each sequence across ranks.

    python examples/dpo.py --devices 2
    python examples/dpo.py --devices 8 --accelerator cuda --seq-len 8192 --no-compare

The loss is ordinary single-process code. The logits it reads are sharded tensors, so no rank ever
stores the logits for a full sequence. Each prompt is a passage from Python's language reference,
and the model learns to prefer its real continuation over one taken from another passage. The model
(270 MB) is downloaded on first use. After training, rank 0 repeats the run without context
parallelism and compares the losses and gradients.

Source: Rafailov et al., "Direct Preference Optimization" (2023).
"""

from __future__ import annotations

import argparse
import copy
from pydoc_data.topics import topics
from typing import Any

import torch
from lightning import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.nn.functional import logsigmoid
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, distributed_sampler
from collectives.parallel import context_parallel, set_gather_debug_mode

BETA = 0.1
LEARNING_RATE = 2e-6


def log_likelihood(model: nn.Module, input_ids: Tensor, is_response: Tensor) -> Tensor:
    """Return the log-probability of the response in each sequence."""
    logits = model(input_ids).logits[:, :-1]
    per_token = logits.log_softmax(-1).gather(-1, input_ids[:, 1:, None]).squeeze(-1)
    return (per_token * is_response[:, 1:]).sum(-1)


def dpo_loss(policy: nn.Module, reference: nn.Module, pair: dict[str, Tensor]) -> Tensor:
    """Return the loss for a pair of sequences, where the first is the preferred one."""
    with torch.no_grad():
        baseline = log_likelihood(reference, **pair)
    chosen, rejected = log_likelihood(policy, **pair) - baseline
    return -logsigmoid(BETA * (chosen - rejected))


class Preferences(LightningModule):
    """An ordinary LightningModule, except for the four numbered lines."""

    def __init__(self, policy: nn.Module, reference: nn.Module, pairs: Any) -> None:
        super().__init__()
        self.pairs = pairs
        self.exchange = Exchange(Ring(), LightningAdapter(self))  # 1
        self.policy = context_parallel(policy, self.exchange)  # 2
        self.reference = context_parallel(reference, self.exchange)  # 3

    def train_dataloader(self) -> DataLoader[Any]:
        order = distributed_sampler(self.pairs, self.exchange, replicate="ring", shuffle=False)  # 4
        return DataLoader(self.pairs, batch_size=None, sampler=order)

    def training_step(self, pair: dict[str, Tensor]) -> Tensor:
        return dpo_loss(self.policy, self.reference, pair)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.policy.parameters(), LEARNING_RATE)


class History(Callback):
    """Records the loss at every step, and the gradients at the first step."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def on_before_backward(self, trainer: Trainer, _: LightningModule, loss: Tensor) -> None:
        self.losses.append(loss.item())
        trainer.print(f"{trainer.world_size} ranks, step {trainer.global_step}: {loss.item():.6f}")

    def on_after_backward(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.global_step == 0 and trainer.is_global_zero:
            self.gradients = copy_gradients(module)


def copy_gradients(model: nn.Module) -> list[Tensor]:
    return [p.grad.to("cpu", copy=True) for p in model.parameters() if p.grad is not None]


def load_models(name: str) -> tuple[nn.Module, nn.Module]:
    """Return the policy and its frozen reference."""
    policy: nn.Module = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return policy.train(), copy.deepcopy(policy).requires_grad_(requires_grad=False)


def load_pairs(name: str, num_pairs: int, seq_len: int) -> list[dict[str, Tensor]]:
    """Return pairs of sequences with the same first half, which is the prompt."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer("".join(topics.values()), verbose=False)["input_ids"])
    passages = tokens[torch.arange(2 * num_pairs * seq_len) % len(tokens)].view(2, -1, seq_len)
    is_response = (torch.arange(seq_len) >= seq_len // 2).repeat(2, 1)
    return [
        {"input_ids": torch.stack([x, other]).where(is_response, x), "is_response": is_response}
        for x, other in zip(*passages, strict=True)
    ]


def train_single_process(name: str, pairs: Any, device: torch.device) -> History:
    policy, reference = (model.to(device) for model in load_models(name))
    history, optimizer = History(), torch.optim.AdamW(policy.parameters(), LEARNING_RATE)
    for step, pair in enumerate(pairs):
        optimizer.zero_grad()
        loss = dpo_loss(policy, reference, {key: x.to(device) for key, x in pair.items()})
        loss.backward()
        if step == 0:
            history.gradients = copy_gradients(policy)
        optimizer.step()
        history.losses.append(loss.item())
        print(f"single process, step {step}: {loss.item():.6f}")
    return history


def compare(sharded: History, single: History) -> None:
    loss_error = max(abs(x / y - 1) for x, y in zip(sharded.losses, single.losses, strict=True))
    differences = [x - y for x, y in zip(sharded.gradients, single.gradients, strict=True)]
    error = nn.utils.get_total_norm(differences) / nn.utils.get_total_norm(single.gradients)
    print(f"Relative difference: losses {loss_error:.0e}, first-step gradients {error:.0e}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=2, help="number of ranks")
    parser.add_argument("--accelerator", default="cpu", help="cpu or gpu")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seq-len", type=int, default=128, help="prompt + response tokens")
    parser.add_argument("--pairs", type=int, default=2, help="number of preference pairs")
    parser.add_argument("--epochs", type=int, default=2, help="number of passes over the pairs")
    parser.add_argument("--no-compare", action="store_true", help="skip the single-process run")
    args = parser.parse_args()

    set_gather_debug_mode("error")  # Raise an error if an operation gathers a large sharded tensor.
    pairs, sharded = load_pairs(args.model, args.pairs, args.seq_len), History()
    trainer = Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        max_epochs=args.epochs,
        callbacks=[sharded],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Preferences(*load_models(args.model), pairs))

    if trainer.is_global_zero and not args.no_compare:
        device = trainer.strategy.root_device
        compare(sharded, train_single_process(args.model, pairs * args.epochs, device))


if __name__ == "__main__":
    main()
