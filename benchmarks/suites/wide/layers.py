"""Jobs for ``collectives.nn``. ``changing_shapes`` has the ones for ClipLoss and ring attention."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize

from collectives import Exchange
from collectives.nn import SigLipLoss, global_mean, gradient_cache, scan_states

from ... import models
from ...baselines import plain
from .job import Job, Jobs, always, with_backward


def _siglip(ring: Exchange) -> Job:
    loss = SigLipLoss(ring)
    scale = torch.tensor(10.0)
    bias = torch.tensor(-10.0)
    job = Job(
        always(normalize(torch.randn(2, 512, 256), dim=2)),
        ours=lambda features: loss(features[0], features[1], scale, bias),
        rival=lambda features: plain.siglip_loss(features[0], features[1], scale, bias),
    )
    return with_backward(job, ring)


def _global_mean(ring: Exchange) -> Job:
    def rival(losses: Tensor) -> Tensor:
        local = torch.stack([losses.sum(), losses.new_tensor(len(losses))])
        total, count = plain.all_reduce_with_grad(local).unbind()
        return total / count

    return with_backward(Job(always(torch.rand(64 + ring.rank)), global_mean, rival))


def _scan(ring: Exchange) -> Job:
    def rival(pair: Tensor) -> Tensor:
        state = torch.zeros_like(pair[1])
        for earlier in plain.all_gather(pair[None])[: ring.rank]:
            state = earlier[0] * state + earlier[1]
        return state

    return Job(always(torch.rand(2, 8, 1024)), lambda x: scan_states(x[0], x[1], ring), rival)


def _gradient_cache(encoder: nn.Module, inputs: Tensor) -> Job:
    chunk_size = len(inputs) // 4

    def loss(features: Tensor) -> Tensor:
        return (features @ features.T).logsumexp(1).mean()

    def ours(batch: Tensor) -> object:
        encoder.zero_grad()
        loss(gradient_cache(encoder, batch, chunk_size=chunk_size)).backward()
        return [weight.grad for weight in encoder.parameters()]

    def rival(batch: Tensor) -> object:
        encoder.zero_grad()
        chunks = batch.split(chunk_size)
        with torch.no_grad():
            features = torch.cat([encoder(chunk) for chunk in chunks])
        (gradient,) = torch.autograd.grad(loss(features.requires_grad_()), features)
        for chunk, chunk_gradient in zip(chunks, gradient.split(chunk_size), strict=True):
            encoder(chunk).backward(chunk_gradient)
        return [weight.grad for weight in encoder.parameters()]

    return Job(always(inputs), ours, rival)


def _cache_mlp(_ring: Exchange) -> Job:
    encoder = nn.Sequential(nn.Linear(256, 512), nn.GELU(), nn.Linear(512, 64))
    return _gradient_cache(encoder, torch.randn(256, 256))


def _cache_bert(_ring: Exchange) -> Job:
    tokens = models.random_tokens(4 * models.BATCH_SIZE)
    return _gradient_cache(models.Bert(), tokens)._replace(is_long=True)


JOBS: Jobs = {
    "`SigLipLoss`, 512 pairs, backward": _siglip,
    "`global_mean`, backward": _global_mean,
    "`scan_states`, 32 KiB": _scan,
    "`gradient_cache`, 4 chunks, backward": _cache_mlp,
}
DEEP_JOBS: Jobs = {"`gradient_cache`, BERT, 4 chunks": _cache_bert}
