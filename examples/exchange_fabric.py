"""Exchange tensors with both neighbors inside a Fabric training loop.

python examples/exchange_fabric.py --devices 3 --accelerator cpu
"""

import argparse

import lightning as L
import torch
from torch import nn

from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    args = parser.parse_args()

    fabric = L.Fabric(accelerator=args.accelerator, devices=args.devices, strategy="ddp")
    fabric.launch()
    ring = Exchange(Ring(), FabricAdapter(fabric))

    torch.manual_seed(ring.rank)  # Each rank generates its own data. DDP synchronizes the weights.
    encoder = nn.Linear(8, 4)
    model, optimizer = fabric.setup(encoder, torch.optim.SGD(encoder.parameters(), lr=0.5))

    # Learn features that are orthogonal to the neighboring ranks' features.
    for step in range(31):
        features = nn.functional.normalize(model(torch.rand(32, 8, device=fabric.device)))
        from_left, from_right = ring.exchange(to_left=features, to_right=features)
        loss = (features @ torch.cat([from_left, from_right]).T).square().mean()
        optimizer.zero_grad()
        # join ensures that every rank runs the backward pass of every exchange.
        fabric.backward(ring.join(loss))
        optimizer.step()
        if step % 10 == 0:
            fabric.print(f"step {step}: loss {loss.item():.3f}")


if __name__ == "__main__":
    main()
