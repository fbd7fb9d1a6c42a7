"""Fine-tune SmolLM2 with TRL's SFTTrainer, with each sequence sharded across devices.

    pip install trl
    torchrun --nproc-per-node 2 examples/sft.py
    torchrun --nproc-per-node 4 examples/sft.py --replicas 2
    python examples/sft.py --unconverted

The first and last commands print the same losses and metrics, up to rounding. The training text is
Python's language reference, and the model (270 MB) is downloaded on first use. The defaults are
small enough to run on a CPU.
"""

from __future__ import annotations

import argparse
from pydoc_data.topics import topics

import torch
from datasets import Dataset
from trl import SFTConfig, SFTTrainer

from collectives import Exchange, Mesh
from collectives.parallel import HFTrainerAdapter, context_parallel


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--replicas", type=int, default=1, help="size of the data-parallel axis")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seq-len", type=int, default=512)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--output", help="directory to save the trained model to")
    parser.add_argument(
        "--unconverted", action="store_true", help="run SFTTrainer without context parallelism"
    )
    args = parser.parse_args()

    has_gpu = torch.cuda.is_available()
    config = SFTConfig(
        output_dir=args.output or ".",
        max_length=args.seq_len,
        max_steps=args.steps,
        per_device_train_batch_size=1,  # The batch size per replica.
        logging_steps=1,
        save_strategy="no",
        use_cpu=not has_gpu,
        bf16=has_gpu,
    )
    if config.world_size % args.replicas:
        parser.error("--replicas must divide the number of processes")
    dataset = Dataset.from_dict({"text": list(topics.values())})
    trainer = SFTTrainer(args.model, config, train_dataset=dataset)

    if not args.unconverted:
        shape = (args.replicas, config.world_size // args.replicas)
        mesh = Mesh(shape, axes=("data", "context"))
        exchange = Exchange(mesh, HFTrainerAdapter(trainer, replicate="context"))
        context_parallel(trainer.model, exchange, axis="context")

    trainer.train()
    if args.output:
        trainer.save_model()
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
