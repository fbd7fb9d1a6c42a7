"""Trains the contrastive guide's FSDP2 recipe, and compares it with a single process."""

import pytest
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.nn.functional import logsigmoid, normalize
from torch.utils.data import DataLoader

from collectives.nn import SigLipLoss, gradient_cache
from tests.support import docs
from tests.support.lightning_runners import make_runtime

PAGE = "docs/howto/contrastive.md"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.ranks(2, timeout=120)
def test_pretraining_with_fsdp2(rank):
    names = {"normalize": normalize, "gradient_cache": gradient_cache, "SigLipLoss": SigLipLoss}
    names["torch"] = torch
    (code,) = (code for _, code in docs.blocks(PAGE) if "class Towers" in code)
    exec(compile(code, PAGE, "exec"), names)

    def make_module():
        torch.manual_seed(0)
        towers = names["Towers"](torch.nn.Linear(4, 3), torch.nn.Linear(4, 3))
        return names["SigLip"](towers).double()

    module, reference = make_module(), make_module()
    batches = torch.randn(2, 2, 600, 4, dtype=torch.float64)
    local = [list(batch.split([550, 50], dim=1)[rank]) for batch in batches]  # 3 chunks and 1.
    strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    trainer = make_runtime("Trainer", strategy=strategy, max_epochs=1)
    trainer.fit(module, DataLoader(local, batch_size=None))

    towers, optimizer = reference.towers, reference.configure_optimizers()
    for images, texts in batches:
        cosines = normalize(towers.image(images)) @ normalize(towers.text(texts)).T
        logits = towers.log_scale.exp() * cosines + towers.bias
        (-logsigmoid((2 * torch.eye(600) - 1) * logits).sum() / 600).backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = [weight.full_tensor() for weight in module.parameters()]
    torch.testing.assert_close(weights, list(reference.parameters()), rtol=1e-12, atol=1e-12)
