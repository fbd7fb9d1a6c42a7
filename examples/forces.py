"""Train a graph network to predict the forces in a crystal, with the atoms split across ranks.

Each rank owns a slab of atoms, and each layer only fetches the features of the atoms that border
that slab. The forces are the gradient of the predicted energy, so training differentiates every
exchange twice. The script checks the trained weights against single-process training.

    python examples/forces.py --devices 2 --accelerator cpu
"""

import argparse
from collections.abc import Callable

import lightning as L
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from collectives.nn import global_mean

LATTICE = torch.cartesian_prod(torch.arange(40.0), torch.arange(6.0)).double()
NUM_ATOMS = len(LATTICE)
IS_BONDED = torch.cdist(LATTICE, LATTICE).fill_diagonal_(torch.inf) < 1.5
EDGES = IS_BONDED.nonzero().T  # Source and target atoms.
WIDTH = 16
CENTERS = torch.linspace(0.5, 2, WIDTH)
LEARNING_RATE = 0.01


def make_loader(steps: int) -> DataLoader[tuple[Tensor, ...]]:
    """Return snapshots of the vibrating crystal, with forces computed from a Morse potential."""
    generator = torch.Generator().manual_seed(0)
    positions = LATTICE + 0.05 * torch.randn(steps, NUM_ATOMS, 2, generator=generator)
    positions.requires_grad_()
    lengths = (positions[:, EDGES[0]] - positions[:, EDGES[1]]).norm(dim=-1)
    energy = (1 - torch.exp(1 - lengths)).square().sum()
    (gradient,) = torch.autograd.grad(energy, positions)
    return DataLoader(TensorDataset(positions.detach(), -gradient), batch_size=None)


class Potential(nn.Module):
    """Predicts the energy of a set of atoms.

    ``extend`` takes a tensor with one row per atom, and appends rows for neighbors outside the set.
    """

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.radial = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.readout = nn.Linear(WIDTH, 1, bias=False)  # A bias would not affect the forces.

    def forward(self, positions: Tensor, edges: Tensor, extend: Callable[..., Tensor]) -> Tensor:
        sources, targets = edges
        bonds = extend(positions)[sources] - positions[targets]
        offsets = bonds.norm(dim=1, keepdim=True) - CENTERS.to(bonds)
        filters = self.radial(torch.exp(-10 * offsets.square()))  # A Gaussian basis, as in SchNet.
        zeros = positions.new_zeros(len(positions), WIDTH)
        features = zeros.index_add(0, targets, filters) / 8  # An atom has up to 8 neighbors.
        for layer in self.layers:
            messages = filters * extend(features)[sources]
            features = features + layer(zeros.index_add(0, targets, messages) / 8).tanh()
        return self.readout(features).sum()


class ForceField(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.potential = Potential()
        self.exchange = Exchange(Ring(), LightningAdapter(self))

    def on_fit_start(self) -> None:
        """Find the ghost atoms (neighbors owned by other ranks), and tell the owners about them."""
        atoms = torch.arange(NUM_ATOMS, device=self.device)
        owners = atoms * self.exchange.size // NUM_ATOMS
        is_own = owners == self.exchange.rank
        self.atoms = atoms[is_own]
        edges = EDGES.to(self.device)
        edges = edges[:, is_own[edges[1]]]
        ghosts = edges[~is_own[edges]].unique()  # unique() sorts, which groups them by owner.
        rows = torch.full_like(atoms, -1)  # Maps each atom to its row in the result of `extend`.
        rows[torch.cat([self.atoms, ghosts])] = atoms[: len(self.atoms) + len(ghosts)]
        self.edges = rows[edges]

        ghosts_per_owner = owners[ghosts].bincount(minlength=self.exchange.size)
        requested = self.exchange.all_to_all(ghosts, sizes=ghosts_per_owner.tolist())
        self.boundary_rows = rows[requested]
        self.boundary_sizes = self.exchange.all_to_all(ghosts_per_owner).tolist()

    def extend(self, rows: Tensor) -> Tensor:
        ghost_rows = self.exchange.all_to_all(rows[self.boundary_rows], sizes=self.boundary_sizes)
        return torch.cat([rows, ghost_rows])

    def training_step(self, batch: list[Tensor]) -> Tensor:
        positions = batch[0][self.atoms].requires_grad_()
        forces = batch[1][self.atoms]
        energy = self.potential(positions, self.edges, self.extend)
        # exchange.grad differentiates the total energy across ranks, so it includes the forces
        # between slabs.
        (gradient,) = self.exchange.grad(energy, positions, create_graph=True)
        assert gradient is not None
        errors = mse_loss(-gradient, forces, reduction="none")
        loss = global_mean(errors.flatten(), self.exchange)  # The slabs differ in size.
        if self.global_step % 20 == 0:
            self.print(f"step {self.global_step}: force MSE {loss:.4f}")
        return loss

    def on_train_end(self) -> None:
        sent = self.exchange.all_reduce(self.exchange.stats()["bytes_sent"]) / 1e6
        boundary_rows = self.exchange.all_reduce(len(self.boundary_rows))
        if boundary_rows > 0:
            gathered = sent / boundary_rows * NUM_ATOMS * (self.exchange.size - 1)
            self.print(
                f"sent {sent:.1f} MB; gathering all atoms would send about {gathered:.0f} MB"
            )

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=LEARNING_RATE)


def train_single_process(steps: int) -> Potential:
    potential = Potential().double()
    optimizer = torch.optim.Adam(potential.parameters(), lr=LEARNING_RATE)
    for positions, forces in make_loader(steps):
        energy = potential(positions.requires_grad_(), EDGES, extend=nn.Identity())
        (gradient,) = torch.autograd.grad(energy, positions, create_graph=True)
        optimizer.zero_grad()
        mse_loss(-gradient, forces).backward()
        optimizer.step()
    return potential


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args()

    trainer = L.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        strategy="ddp",
        precision="64-true",
        max_epochs=1,
        use_distributed_sampler=False,  # All ranks work on the same snapshot.
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model = ForceField()
    trainer.fit(model, make_loader(args.steps))
    if trainer.is_global_zero:
        expected = train_single_process(args.steps)
        weights = parameters_to_vector(model.parameters())
        difference = (weights - parameters_to_vector(expected.parameters())).abs().max()
        print(f"max difference from a single process: {difference:.1e}")
        assert difference < 1e-9


if __name__ == "__main__":
    main()
