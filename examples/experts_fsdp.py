"""Train experts alongside an FSDP2-sharded trunk, and resume from a distributed checkpoint.

The five experts are stored in a single ``DTensor``, so no rank has all of them during training.
Lightning's ``ModelParallelStrategy`` handles gradient clipping, saving and loading for it like for
any other weight. The script loads the final checkpoint without a process group and checks it
against an uninterrupted single-process run.

    python examples/experts_fsdp.py --devices 2 --accelerator cpu
"""

import argparse
import math

import lightning as L
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.distributed import tensor as dtensor
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from collectives.nn import local_shard

PIXELS, LABELS = (torch.from_numpy(x) for x in load_digits(return_X_y=True))
TRAIN_SET = TensorDataset(PIXELS[:1440] / 16, LABELS[:1440])
NUM_EXPERTS = 5
SHAPE = (NUM_EXPERTS, 32, 10)
BATCH_SIZE = 120  # The global batch size.
MAX_NORM = 0.5
SHARDS = "experts_fsdp_shards.ckpt"  # A directory. You can resume from it on any number of ranks.
WHOLE = "experts_fsdp.ckpt"  # An ordinary file.


class MixtureOfExperts(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Sequential(nn.Linear(64, 32), nn.LayerNorm(32)).double()
        self.router = nn.Linear(32, NUM_EXPERTS).double()
        self.exchange = Exchange(Ring(), LightningAdapter(self))

    def configure_model(self) -> None:
        if hasattr(self, "experts"):  # Lightning calls this hook again in every stage.
            return
        if self.device_mesh is None:  # Running in a single process, e.g. in load_from_checkpoint.
            experts = torch.empty(SHAPE, dtype=torch.float64)
        else:
            mesh = self.device_mesh["data_parallel"]
            fully_shard(self.encoder, mesh=mesh)
            fully_shard(self.router, mesh=mesh)
            experts = dtensor.empty(
                SHAPE, dtype=torch.float64, device_mesh=mesh, placements=[dtensor.Shard(0)]
            )
        self.experts = nn.Parameter(experts)
        # As in torch.chunk, the last ranks may get fewer experts.
        self.per_rank = math.ceil(NUM_EXPERTS / self.exchange.size)
        first = self.exchange.rank * self.per_rank
        with torch.no_grad():
            for index, weight in enumerate(local_shard(self.experts), first):
                generator = torch.Generator().manual_seed(1 + index)
                weight.copy_(0.1 * torch.randn(weight.shape, generator=generator))

    def forward(self, pixels: Tensor) -> Tensor:
        tokens = self.encoder(pixels)
        gates, choices = self.router(tokens).softmax(1).max(1)
        choices, order = choices.sort()
        counts = (choices // self.per_rank).bincount(minlength=self.exchange.size)
        sizes = counts.tolist()
        received_sizes = self.exchange.all_to_all(counts).tolist()
        received = self.exchange.all_to_all(tokens[order], sizes=sizes)
        own_choices = self.exchange.all_to_all(choices % self.per_rank, sizes=sizes)
        # A rank that receives no tokens still runs these lines, so its experts get zero gradients.
        weights = local_shard(self.experts)[own_choices]
        outputs = torch.einsum("ni,nio->no", received, weights)
        returned = self.exchange.all_to_all(outputs, sizes=received_sizes)
        logits: Tensor = gates[:, None] * returned[order.argsort()]
        return logits

    def training_step(self, batch: list[Tensor]) -> Tensor:
        pixels, labels = batch
        return cross_entropy(self(pixels), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


def train_single_process(epochs: int) -> MixtureOfExperts:
    model = MixtureOfExperts()
    model.configure_model()
    optimizer = model.configure_optimizers()
    # Shuffle like the Trainer.
    sampler = DistributedSampler[int](TRAIN_SET, num_replicas=1, rank=0)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for batch in DataLoader(TRAIN_SET, BATCH_SIZE, sampler=sampler):
            optimizer.zero_grad()
            model.training_step(batch).backward()
            clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.step()
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument(
        "--devices", type=int, default=2, help=f"number of ranks (must divide {BATCH_SIZE})"
    )
    parser.add_argument("--epochs", type=int, default=4)
    args = parser.parse_args()

    # Stop halfway, then resume with a new Trainer and a new model.
    loader = DataLoader(TRAIN_SET, BATCH_SIZE // args.devices)
    runs = [(args.epochs // 2, None, SHARDS), (args.epochs, SHARDS, WHOLE)]
    for max_epochs, resume_from, path in runs:
        strategy = ModelParallelStrategy(
            data_parallel_size=args.devices,
            tensor_parallel_size=1,
            save_distributed_checkpoint=path == SHARDS,
        )
        trainer = L.Trainer(
            accelerator=args.accelerator,
            devices=args.devices,
            strategy=strategy,
            max_epochs=max_epochs,
            gradient_clip_val=MAX_NORM,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(MixtureOfExperts(), loader, ckpt_path=resume_from)
        trainer.save_checkpoint(path)
    torch.distributed.destroy_process_group()  # From here on, an Exchange runs as a single rank.
    if not trainer.is_global_zero:
        return

    actual = parameters_to_vector(MixtureOfExperts.load_from_checkpoint(WHOLE, "cpu").parameters())
    expected = parameters_to_vector(train_single_process(args.epochs).parameters())
    difference = (actual - expected).abs().max()
    print(f"max difference from a single process: {difference:.1e}")
    assert difference < 1e-9


if __name__ == "__main__":
    main()
