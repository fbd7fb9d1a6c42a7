"""Trains the context parallelism guide's module, and compares it with a single process."""

from copy import deepcopy

import pytest
import torch
from torch.nn.functional import cross_entropy

from tests.support import docs
from tests.support.lightning_runners import make_runtime


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.ranks(2, timeout=120)
def test_packed_documents_train_as_if_they_were_separate():
    names = {"__name__": "guide"}
    ((_, code),) = docs.blocks("docs/parallel/context_parallel.md")
    exec(code, names)
    torch.manual_seed(0)
    config = names["LlamaConfig"](vocab_size=100, hidden_size=64, num_hidden_layers=1)
    model = names["LlamaForCausalLM"](config)
    reference = deepcopy(model)
    documents = [torch.randint(100, (n,)) for n in (20, 7, 32)]

    module = names["FineTune"](model, [{"input_ids": x} for x in documents])
    # AdamW would hide a gradient's scale.
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), lr=1)
    make_runtime("Trainer", max_epochs=1, use_distributed_sampler=True).fit(module)

    logits = torch.cat([reference(x[None]).logits[0, :-1] for x in documents])
    cross_entropy(logits, torch.cat([x[1:] for x in documents])).backward()
    torch.optim.SGD(reference.parameters(), lr=1).step()
    torch.testing.assert_close(list(model.parameters()), list(reference.parameters()))
