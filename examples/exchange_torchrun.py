r"""Exchange tensors with both neighbors in a plain DistributedDataParallel script.

torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 3 \
    examples/exchange_torchrun.py --accelerator cpu
"""

import argparse

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring


def train(ring: Exchange) -> None:
    """Learn features that are orthogonal to the neighboring ranks' features."""
    torch.manual_seed(ring.rank)  # Each rank generates its own data. DDP synchronizes the weights.
    model = DistributedDataParallel(nn.Linear(8, 4, device=ring.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(31):
        features = nn.functional.normalize(model(torch.rand(32, 8, device=ring.device)))
        from_left, from_right = ring.exchange(to_left=features, to_right=features)
        loss = (features @ torch.cat([from_left, from_right]).T).square().mean()
        optimizer.zero_grad()
        # join ensures that every rank runs the backward pass of every exchange.
        ring.join(loss).backward()
        optimizer.step()
        if step % 10 == 0 and ring.rank == 0:
            print(f"step {step}: loss {loss.item():.3f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accelerator", choices=["cpu", "auto"], default="cpu")
    args = parser.parse_args()

    # The adapter creates and destroys the process group. By default, it selects this rank's GPU.
    with RawDDPAdapter(device="cpu" if args.accelerator == "cpu" else None) as adapter:
        train(Exchange(Ring(), adapter))


if __name__ == "__main__":
    main()
