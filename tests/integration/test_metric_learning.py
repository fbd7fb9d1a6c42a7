"""The unchanged losses of pytorch-metric-learning are exact on gathered inputs under DDP."""

from __future__ import annotations

import inspect
from copy import deepcopy
from importlib.metadata import version
from typing import Any

import pytest
import torch
from pytorch_metric_learning import losses
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

pytestmark = pytest.mark.skipif(
    version("pytorch-metric-learning").startswith("2."),
    reason="the oldest supported torch needs a release that has different arguments",
)

WIDTH = 4
LABELS = torch.arange(3).repeat_interleave(4)  # Only SmoothAPLoss needs this order.
LEFT_OUT = {
    "BaseLossWrapper": "a base class without a loss",
    "BaseMetricLossFunction": "a base class without a loss",
    "BaseProxyLoss": "a base class without a loss",
    "GenericPairLoss": "a base class without a loss",
}
NAMES = [
    name
    for name, kind in inspect.getmembers(losses, inspect.isclass)
    if issubclass(kind, nn.Module) and name not in LEFT_OUT
]


def make_loss(name: str) -> Any:
    """Build a loss with its defaults, and with small values for the required arguments."""
    if name == "DynamicSoftMarginLoss":  # Its default histogram overflows in one process too.
        return losses.DynamicSoftMarginLoss(min_val=-3.0)
    if name == "ManifoldLoss":  # The default needs 50 rows.
        return losses.ManifoldLoss(WIDTH, num_proxies=3)
    values = {
        "num_classes": 3,
        "embedding_size": WIDTH,
        "margin": 0.4,
        "neg_temperature": 1.0,
        "class_counts": [3, 4, 5],
        "loss": losses.ContrastiveLoss(),
        "losses": {"pair": losses.ContrastiveLoss(), "triplet": losses.TripletMarginLoss()},
    }
    kind = getattr(losses, name)
    has_classes = issubclass(kind, losses.LargeMarginSoftmaxLoss)  # These hide them in **kwargs.
    signature = inspect.signature(losses.LargeMarginSoftmaxLoss if has_classes else kind)
    required = [key for key, x in signature.parameters.items() if x.default is x.empty]
    return kind(**{key: values[key] for key in required if key in values})


class Model(nn.Module):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.encoder = nn.Linear(6, WIDTH)
        self.loss = make_loss(name)

    def forward(self, inputs: Tensor, labels: Tensor, ring: Exchange | None = None) -> Any:
        arguments: tuple[Tensor | None, ...] = (self.encoder(inputs), labels)
        if isinstance(self.loss, losses.MultiSupConLoss):
            arguments = (self.encoder(inputs), nn.functional.one_hot(labels, 3).bool())
        if isinstance(self.loss, losses.RankNContrastLoss):
            arguments = (self.encoder(inputs), labels.double())
        if isinstance(self.loss, losses.ManifoldLoss):
            arguments = (self.encoder(inputs),)
        if isinstance(self.loss, (losses.SelfSupervisedLoss, losses.VICRegLoss)):
            arguments = (self.encoder(inputs), self.encoder(inputs.sin()))
        torch.manual_seed(1)  # Some losses are random.
        if ring is None:
            return self.loss(*arguments)
        return ring.join(self.loss(*ring.all_gather(arguments)))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.ranks(2, 3)
def test_unchanged_losses() -> None:
    torch.set_default_dtype(torch.float64)
    ring = Exchange(Ring, RawDDPAdapter())
    sizes = {2: [7, 5], 3: [5, 0, 7]}[ring.size]
    assert len(NAMES) >= 38
    for name in NAMES:
        torch.manual_seed(0)
        reference = Model(name)
        model = DistributedDataParallel(deepcopy(reference))
        # The second step reads what a loss has remembered. This loss remembers a freed graph.
        steps = 1 if name == "DynamicSoftMarginLoss" else 2
        for inputs in torch.randn(steps, 12, 6):
            expected = reference(inputs, LABELS)
            expected.backward()
            loss = model(*(x.split(sizes)[ring.rank] for x in (inputs, LABELS)), ring)
            loss.backward()
            gradients: list[Any] = [x.grad for x in reference.parameters()]
            assert gradients[0].any(), name
            assert_close(
                {name: [loss, *(x.grad for x in model.parameters())]},
                {name: [expected, *gradients]},
                rtol=1e-12,
                atol=1e-12,
            )
