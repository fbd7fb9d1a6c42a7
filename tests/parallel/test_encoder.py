"""A converted nn.TransformerEncoder matches a single process, even at padded positions."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from torch import nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    domain_parallel,
    full_tensor,
    remove_parallelism,
)
from collectives.testing import simulate
from tests.support.sharded import CLONES, noise

pytestmark = pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")

X = noise(3, 7, 8)
PADDING = torch.arange(7) >= torch.tensor([[6], [2], [4]])
CAUSAL = torch.ones(7, 7, dtype=torch.bool).triu(1)


def make_encoder(**options):
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0, batch_first=True)
    encoder = nn.TransformerEncoder(layer, 2, **options).double().eval()
    for parameter in encoder.parameters():
        nn.init.normal_(parameter, std=0.5)
    return encoder


def convert(encoder, exchange):
    return domain_parallel(copy.deepcopy(encoder), exchange, dims={1: "ring"})


def check(encoder, *, mask=None, padding=PADDING, grad=False):
    def run(model):
        with torch.set_grad_enabled(grad):
            return full_tensor(model(X, mask, padding)).detach()

    actual = simulate(3, lambda adapter: run(convert(encoder, Exchange(Ring, adapter))))
    torch.testing.assert_close(actual, [run(encoder)] * 3)


@pytest.mark.slow
def test_padded_tokens_are_zeroed_like_in_the_fast_path():
    check(make_encoder())
    check(make_encoder(norm=nn.LayerNorm(8)))
    check(make_encoder().requires_grad_(False), grad=True)
    check(make_encoder(), padding=torch.zeros(3, 7).double().masked_fill(PADDING, -torch.inf))
    check(make_encoder(), padding=PADDING.index_fill(0, torch.tensor(1), True))
    check(make_encoder(mask_check=False), padding=PADDING.flip(1))


@pytest.mark.slow
def test_padded_tokens_are_kept_outside_the_fast_path():
    check(make_encoder().train())
    check(make_encoder(), grad=True)
    check(make_encoder(), mask=CAUSAL)
    check(make_encoder(), padding=None)
    check(make_encoder(), padding=PADDING.flip(1))
    check(make_encoder(enable_nested_tensor=False))
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        check(make_encoder())
    finally:
        torch.backends.mha.set_fastpath_enabled(True)


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = make_encoder()
        self.embedding = nn.Linear(8, 8, dtype=torch.float64)

    def forward(self, x, padding):
        return self.encoder(self.embedding(x), src_key_padding_mask=padding).sum(1)


@pytest.mark.parametrize("clone", CLONES)
@pytest.mark.ranks(2)
@torch.no_grad()
def test_sum_over_the_tokens_under_context_parallel(clone):
    model = Classifier()
    expected = model(X, PADDING)
    context_parallel(model, Exchange(Ring, RawDDPAdapter()), embedding=model.embedding)
    copied = CLONES[clone](model)
    torch.testing.assert_close(model(X, PADDING), expected)
    torch.testing.assert_close(copied(X, PADDING), expected)
    assert b"collectives" not in pickle.dumps(remove_parallelism(copied))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=250)
@torch.no_grad()
def test_compiled_encoder():
    encoder = make_encoder()
    converted = convert(encoder, Exchange(Ring, RawDDPAdapter()))
    actual = torch.compile(converted, backend="aot_eager")(X, None, PADDING)
    assert isinstance(actual, ShardedTensor)
    expected = torch.compile(encoder, backend="aot_eager")(X, None, PADDING)
    torch.testing.assert_close(full_tensor(actual), expected)
