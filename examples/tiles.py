"""Train a forecast on tiles of a grid, without any rank ever loading the full grid.

Each rank memory-maps the data, reads its own tile and writes its own tile of the prediction. The
script generates random data in the ``tiles_data`` directory. At the end, it loads the checkpoint in
a single process, where one tile covers the grid, and checks the saved prediction against it.

    python examples/tiles.py                           # 2 x 2 tiles on 4 ranks
    python examples/tiles.py --devices 6 --tiles 1 3   # Two replicas of 1 x 3 tiles
    python examples/tiles.py --model nodes             # Write one file per tile
    python examples/tiles.py --model masked            # Keep a mask's tile in a buffer
    python examples/tiles.py --model learned_map       # Keep a parameter's tile in a DTensor

Training matches a single process whose batch size is ``BATCH_SIZE`` times the number of replicas.
To compare the two, give that process a ``DistributedSampler(dataset, num_replicas=1, rank=0)``, so
that it sees the samples in the same order.
"""

import argparse
import math
import shutil
from pathlib import Path
from typing import Any

import lightning as L
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.distributed import tensor as dtensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Dataset

from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Mesh, distributed_sampler, gather_samples, rank_local
from collectives.nn import local_shard

HEIGHT, WIDTH = 9, 13
DIMS = {-2: "y", -1: "x"}  # The mesh axis that splits each dimension of a field.
BATCH_SIZE = 2  # Samples per replica.
DATA = Path("tiles_data")
PREDICTION = DATA / "prediction.npy"
PREDICTION_SHAPE = (5, 1, HEIGHT, WIDTH)
PREDICTED_TILES = DATA / "prediction"

Batch = dict[str, Any]


def make_data() -> None:
    DATA.mkdir(exist_ok=True)
    shutil.rmtree(PREDICTED_TILES, ignore_errors=True)  # Left over from an earlier run.
    generator = np.random.default_rng(0)
    for name, samples in [("train.npy", 8), ("val.npy", PREDICTION_SHAPE[0])]:
        # A sample is an input and a target, each with one channel.
        shape = (samples, 2, 1, HEIGHT, WIDTH)
        np.save(DATA / name, generator.standard_normal(shape, dtype=np.float32))
    np.save(DATA / "sea.npy", generator.random((HEIGHT, WIDTH)) < 0.7)


class Tiles(Dataset[Batch]):
    def __init__(self, path: Path, rows: slice, columns: slice) -> None:
        # Store the path, not the array, which would be copied into each spawned worker.
        self.path, self.rows, self.columns = path, rows, columns

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(np.load(self.path, mmap_mode="r"))

    def __getitem__(self, index: int) -> Batch:
        """Read this rank's tile of a sample."""
        file = np.load(self.path, mmap_mode="r")
        field, target = torch.tensor(file[index, ..., self.rows, self.columns])
        return {"index": index, "field": field, "target": target}


class Forecast(L.LightningModule):
    def __init__(self, tiles: tuple[int, int] = (2, 2)) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 1, kernel_size=3, padding=0)
        # The Exchange infers the -1 from the world size once the ranks have started.
        mesh = Mesh((-1, *tiles), axes=("data", "y", "x"))
        self.exchange = Exchange(mesh, LightningAdapter(self))

    def slices(self) -> tuple[slice, ...]:
        """Select this rank's tile. If the model pools, pass ``multiple_of=`` here."""
        return self.exchange.local_slices((HEIGHT, WIDTH), DIMS)

    def forward(self, field: Tensor) -> Tensor:
        for _ in range(3):
            field = field + self.conv(self.exchange.halo_exchange(field, DIMS, width=1)).tanh()
        return field

    def sample_losses(self, batch: Batch) -> Tensor:
        """Return each sample's loss over the full grid, which is the same on all of its tiles."""
        error = self(batch["field"]) - batch["target"]
        shares = error.square().sum((1, 2, 3)) / (HEIGHT * WIDTH)
        return self.exchange.all_reduce(shares, axis=("y", "x"))

    def make_loader(self, name: str, *, shuffle: bool) -> DataLoader[Batch]:
        """Create a loader. The ranks don't exist yet in ``__init__``, so call this in a hook."""
        dataset = Tiles(DATA / name, *self.slices())
        sampler = distributed_sampler(dataset, self.exchange, replicate=("y", "x"), shuffle=shuffle)
        return DataLoader(dataset, batch_size=BATCH_SIZE, sampler=sampler)

    def train_dataloader(self) -> DataLoader[Batch]:
        return self.make_loader("train.npy", shuffle=True)

    def training_step(self, batch: Batch) -> Tensor:
        return self.sample_losses(batch).mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def val_dataloader(self) -> DataLoader[Batch]:
        return self.make_loader("val.npy", shuffle=False)

    def on_validation_epoch_start(self) -> None:
        self.losses: list[Tensor] = []

    def validation_step(self, batch: Batch) -> None:
        self.losses.append(self.sample_losses(batch))

    def on_validation_epoch_end(self) -> None:
        # The sampler repeats samples until every replica has the same number. This drops them.
        losses = gather_samples(self.losses, self.exchange, loader=self.trainer.val_dataloaders)
        self.log("val_loss", losses.mean(), sync_dist=True)

    def predict_dataloader(self) -> DataLoader[Batch]:
        return self.make_loader("val.npy", shuffle=False)

    def on_predict_start(self) -> None:
        assert self.trainer.num_nodes == 1, "Multiple nodes must not write to one mapped file."
        # Creating the file a second time would erase the tiles that other ranks have written.
        if self.trainer.is_global_zero:
            np.lib.format.open_memmap(PREDICTION, "w+", "float32", PREDICTION_SHAPE)
        self.trainer.strategy.barrier()  # Wait for rank 0 to create the file.

    def predict_step(self, batch: Batch) -> None:
        tiles = self(batch["field"]).float().cpu().numpy()
        mesh = self.exchange.topology
        replica, _, _ = mesh.coords(self.exchange.rank)
        rows, columns = self.slices()
        for index, tile in zip(batch["index"].tolist(), tiles, strict=True):
            if index % mesh.shape[0] == replica:  # Skip the sampler's duplicates.
                self.write(index, rows, columns, tile)

    def write(self, index: int, rows: slice, columns: slice, tile: NDArray[np.float32]) -> None:
        file = np.load(PREDICTION, mmap_mode="r+")
        file[index, :, rows, columns] = tile
        file.flush()

    def on_predict_end(self) -> None:
        self.trainer.strategy.barrier()  # Wait until all tiles are written.


class ForecastOnNodes(Forecast):
    """Writes each tile to a separate file, so that nodes can't overwrite each other's tiles.

    Network file systems write back entire pages, so nodes can't share a memory-mapped output file.
    Every node must still be able to read the data.

    Start each job with an empty directory. When it finishes, collect the files from all nodes and
    call ``merge`` in a single process.
    """

    def on_predict_start(self) -> None:
        PREDICTED_TILES.mkdir(exist_ok=True)

    def write(self, index: int, rows: slice, columns: slice, tile: NDArray[np.float32]) -> None:
        np.save(PREDICTED_TILES / f"{index}_{rows.start}_{columns.start}.npy", tile)


def merge() -> None:
    """Combine the tiles that ``ForecastOnNodes`` wrote into a single file."""
    file = np.lib.format.open_memmap(PREDICTION, "w+", "float32", PREDICTION_SHAPE)
    for path in PREDICTED_TILES.glob("*.npy"):
        index, top, left = map(int, path.stem.split("_"))
        tile = np.load(path)
        file[index, :, top : top + tile.shape[1], left : left + tile.shape[2]] = tile
    file.flush()


class MaskedForecast(Forecast):
    """Keeps this rank's tile of a mask in a buffer. Requires ``strategy=RankLocalStrategy()``.

    ``rank_local`` stops DDP from overwriting the buffer. You could also use a plain attribute. If
    you load weights with a plain ``load_state_dict``, call ``configure_model()`` yourself.

    To average the loss over the masked cells, return
    ``global_mean(error[..., self.is_sea].square().flatten(), self.exchange)``. Don't average within
    each tile, since a tile might not have any.
    """

    is_sea: Tensor

    def __init__(self, tiles: tuple[int, int] = (2, 2)) -> None:
        super().__init__(tiles)
        # Pass "own" because the tiles contain different values. We still need distributed_sampler.
        rank_local(self, self.exchange, "is_sea", samples="own")

    def configure_model(self) -> None:
        is_sea = np.load(DATA / "sea.npy", mmap_mode="r")[self.slices()]
        # Keep the tiles out of the checkpoint, so that it loads on any mesh or in a single process.
        self.register_buffer("is_sea", torch.tensor(is_sea), persistent=False)

    def forward(self, field: Tensor) -> Tensor:
        return super().forward(field) * self.is_sea


def chunk(size: int, chunks: int, index: int) -> slice:
    """Split a dimension the way a DTensor does, which differs from ``local_slices``."""
    length = math.ceil(size / chunks)
    return slice(index * length, (index + 1) * length)


class ForecastWithMap(Forecast):
    """Learns a map. Each rank only stores its tile of the map, gradient and optimizer state.

    The map is a ``DTensor`` under FSDP2, so the data must be split the same way (see ``chunk``). If
    your map fits on one device, just make it an ordinary parameter and slice it in ``forward``.

    On n ranks, pass ``strategy=ModelParallelStrategy(data_parallel_size=n,
    tensor_parallel_size=1)``. The loss doesn't change.

    - Pass all the layers, but not the map, to ``fully_shard``. This strategy doesn't use DDP, so
      their gradients wouldn't be averaged otherwise.
    - Call ``clip_grad_norm_`` separately for the map and the layers. They're on different device
      meshes, so ``gradient_clip_val=`` raises an error. Clipping the two norms separately is less
      aggressive than clipping the full model's norm.
    - If the model pools, choose the grid size so that each chunk is a multiple of the strides.
    """

    def slices(self) -> tuple[slice, ...]:
        _, rows, columns = self.exchange.topology.shape
        _, y, x = self.exchange.topology.coords(self.exchange.rank)
        return chunk(HEIGHT, rows, y), chunk(WIDTH, columns, x)

    def configure_model(self) -> None:
        if hasattr(self, "gain"):  # Lightning calls this hook again in every stage.
            return
        if self.device_mesh is None:  # Running in a single process, e.g. in load_from_checkpoint.
            gain = torch.ones(HEIGHT, WIDTH)
        else:
            fully_shard(self.conv, mesh=self.device_mesh["data_parallel"])
            mesh = init_device_mesh(self.device_mesh.device_type, self.exchange.topology.shape)
            # One placement each for "data", "y" and "x".
            placements = [dtensor.Replicate(), dtensor.Shard(0), dtensor.Shard(1)]
            gain = dtensor.ones(HEIGHT, WIDTH, device_mesh=mesh, placements=placements)
        self.gain = nn.Parameter(gain)

    def forward(self, field: Tensor) -> Tensor:
        # With to_local(), the gradient would be too large and the replicas would drift apart.
        return super().forward(field * local_shard(self.gain))


MODELS: dict[str, type[Forecast]] = {
    "plain": Forecast,
    "nodes": ForecastOnNodes,
    "masked": MaskedForecast,
    "learned_map": ForecastWithMap,
}


def make_strategy(model: str, devices: int) -> L.pytorch.strategies.Strategy | str:
    if model == "masked":
        return RankLocalStrategy()
    if model == "learned_map":
        return L.pytorch.strategies.ModelParallelStrategy(
            data_parallel_size=devices, tensor_parallel_size=1, save_distributed_checkpoint=False
        )
    return "ddp"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--devices", type=int, default=4, help="a multiple of the number of tiles")
    parser.add_argument("--tiles", type=int, nargs=2, default=(2, 2), metavar=("ROWS", "COLUMNS"))
    parser.add_argument("--model", choices=MODELS, default="plain")
    args = parser.parse_args()

    trainer = L.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        strategy=make_strategy(args.model, args.devices),
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if trainer.local_rank == 0:  # The other ranks don't read the files until this one joins them.
        make_data()
    model = MODELS[args.model](tuple(args.tiles))
    trainer.fit(model)
    trainer.save_checkpoint(DATA / "last.ckpt")
    trainer.predict(model, return_predictions=False)
    torch.distributed.destroy_process_group()  # From here on, an Exchange runs as a single rank.
    if not trainer.is_global_zero:
        return

    if args.model == "nodes":
        merge()
    loaded = MODELS[args.model].load_from_checkpoint(DATA / "last.ckpt", "cpu")
    expected = loaded(torch.tensor(np.load(DATA / "val.npy"))[:, 0])
    difference = (torch.tensor(np.load(PREDICTION)) - expected).abs().max()
    print(f"max difference from a single process: {difference:.1e}")
    assert difference < 1e-5


if __name__ == "__main__":
    main()
