"""Unmodified models and pipelines of diffusers train and generate as they do in one process.

The LightningModule under test is the one in docs/parallel/diffusion.md.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from lightning import seed_everything
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ExchangeMismatch
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    domain_parallel,
    full_tensor,
    shard,
)
from collectives.testing import simulate
from tests.support import diffusion
from tests.support.convnets import relative_error
from tests.support.diffusion import LATENT_CHANNELS, TEXT_TOKENS, prompt
from tests.support.docs import advises, blocks
from tests.support.lightning_runners import make_runtime
from tests.support.third_party import Job, check_job, record_gathers, run

pytestmark = [
    pytest.mark.matrix,
    pytest.mark.third_party,
    # The libraries use deprecated parts of each other.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning"),
    pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning"),
]

TOLERANCE = 2e-5  # These models compute their norms in float32, whatever their dtype.
TIMESTEPS = torch.tensor([100.0, 700.0])


def split_tokens(model: nn.Module, exchange: Exchange, embedding: str) -> nn.Module:
    return context_parallel(model, exchange, embedding=model.get_submodule(embedding))


def split_height(vae: nn.Module, exchange: Exchange) -> nn.Module:
    return domain_parallel(vae, exchange, dims={-2: 0}, methods=("decode",))


# ---- one step of one model -----------------------------------------------------------------------


def transformer_job(model: nn.Module, embedding: str, latents: Tensor, **inputs: object) -> Job:
    target = torch.randn_like(latents)
    text = prompt(len(latents))

    def step(model: nn.Module) -> dict[str, Tensor]:
        output = model(latents, timestep=TIMESTEPS, encoder_hidden_states=text, **inputs)
        return {"loss": mse_loss(output.sample, target), "sample": output.sample}

    return Job(model, partial(split_tokens, embedding=embedding), step, TOLERANCE)


def wan(*size: int, lora: bool = False, checkpointing: bool = False) -> Job:
    from peft import LoraConfig

    model = diffusion.wan_transformer()
    if lora:
        targets = ["to_q", "to_k", "to_v", "to_out.0"]
        model.add_adapter(LoraConfig(r=2, target_modules=targets, init_lora_weights=False))
    job = transformer_job(model, "patch_embedding", torch.randn(2, LATENT_CHANNELS, *size))
    if checkpointing:
        model.enable_gradient_checkpointing()
        # Of the little that is still saved, a fifth is whole: latents, target and rotary tables.
        return job._replace(memory_overhead=0.15)
    return job


def flux() -> Job:
    positions = torch.cartesian_prod(torch.zeros(1), torch.arange(19.0), torch.arange(17.0))
    return transformer_job(
        diffusion.flux_transformer(),
        "x_embedder",
        torch.randn(2, len(positions), 4 * LATENT_CHANNELS),
        pooled_projections=prompt(2)[:, 0],
        img_ids=positions,
        txt_ids=torch.zeros(TEXT_TOKENS, 3),
    )


def cogvideox() -> Job:
    from diffusers.models.embeddings import get_3d_rotary_pos_embed

    rotary = get_3d_rotary_pos_embed(16, ((0, 0), (12, 10)), (12, 10), temporal_size=3)
    latents = torch.randn(2, 3, LATENT_CHANNELS, 24, 20)
    model = diffusion.cogvideox_transformer()
    return transformer_job(model, "patch_embed", latents, image_rotary_emb=rotary)


def hunyuan_video() -> Job:
    return transformer_job(
        diffusion.hunyuan_video_transformer(),
        "x_embedder",
        torch.randn(2, LATENT_CHANNELS, 3, 24, 20),
        pooled_projections=prompt(2)[:, 0],
        encoder_attention_mask=torch.arange(TEXT_TOKENS) < torch.tensor([[TEXT_TOKENS], [3]]),
    )


def decoder_job(build: Callable[[], nn.Module], *size: int) -> Job:
    latents = torch.randn(1, LATENT_CHANNELS, *size)

    def step(vae: Any) -> dict[str, Tensor]:
        frames = vae.decode(latents).sample
        return {"loss": frames.square().mean(), "frames": frames}

    return Job(build(), split_height, step, TOLERANCE)


JOBS: dict[str, Callable[[], Job]] = {
    "wan": partial(wan, 6, 16, 16),
    "wan-lora": partial(wan, 6, 16, 16, lora=True),
    "wan-checkpointing": partial(wan, 6, 16, 16, checkpointing=True),
    "wan-odd-sizes": partial(wan, 5, 34, 14),
    "wan-one-frame": partial(wan, 1, 48, 32),
    "flux": flux,
    "cogvideox": cogvideox,
    "hunyuan-video": hunyuan_video,
    "wan-vae": partial(decoder_job, diffusion.wan_vae, 2, 23, 4),
    "cogvideox-vae": partial(decoder_job, diffusion.cogvideox_vae, 3, 23, 4),
    "flux-vae": partial(decoder_job, diffusion.flux_vae, 47, 16),
}

# Unless each rank has whole rows of patches, these models gather their output, which has the size
# of the latents, when they turn the tokens back into frames.
UNPATCHIFY = {"cogvideox": ["clone"], "hunyuan-video": ["clone"]}


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("name", JOBS)
def test_step_matches_single_process(
    name: str, size: int, record_property: Callable[[str, object], None]
) -> None:
    torch.manual_seed(0)
    job = JOBS[name]()
    check_job(name, job, run(job), (size,), record_property, may_gather=UNPATCHIFY.get(name, []))


# ---- training ------------------------------------------------------------------------------------

VIDEOS = 4
EPOCHS = 2


def guide_module(transformer: nn.Module, videos: object, *, replicas: int, shards: int) -> Any:
    """Return the guide's module. SGD replaces AdamW, which would hide a gradient's scale."""
    page = blocks("docs/parallel/diffusion.md")
    (code,) = (code for _, code in page if "class FlowMatching(" in code)
    names: dict[str, Any] = {"__name__": "guide"}
    exec(code, names)
    mesh = Mesh((replicas, shards), axes=("data", "context"), periodic=True)
    module = names["FlowMatching"](copy.deepcopy(transformer), videos, mesh)
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), lr=0.1)
    return module


def wan_and_videos() -> tuple[nn.Module, list[tuple[Tensor, Tensor]]]:
    torch.manual_seed(0)
    videos = [(torch.randn(LATENT_CHANNELS, 3, 10, 8), prompt()[0]) for _ in range(VIDEOS)]
    return diffusion.wan_transformer(), videos


def train_in_single_process(
    model: nn.Module, videos: Any, *, replicas: int, accumulated: int
) -> nn.Module:
    """Train an unconverted copy on the videos and the noise of all replicas."""
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sampler: DistributedSampler[Any] = DistributedSampler(videos, num_replicas=1, rank=0)
    videos_per_step = replicas * accumulated
    step = 0
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for position, index in enumerate(sampler):
            batch_idx, replica = divmod(position, replicas)
            generator = torch.Generator().manual_seed(hash((replica, step, batch_idx)))
            latents, text = videos[index]
            noise = torch.randn(latents.shape, generator=generator)
            t = torch.rand(1, generator=generator)
            noisy = (1 - t) * latents + t * noise
            velocity = model(noisy[None], 1000 * t, text[None]).sample[0]
            (mse_loss(velocity, noise - latents) / videos_per_step).backward()
            if (position + 1) % videos_per_step == 0:
                optimizer.step()
                optimizer.zero_grad()
                step += 1
    return model


@torch.no_grad()
def assert_same_update(actual: nn.Module, expected: nn.Module, initial: nn.Module) -> None:
    flatten = nn.utils.parameters_to_vector
    start = flatten(initial.parameters())
    update = flatten(actual.parameters()) - start
    expected_update = flatten(expected.parameters()) - start
    assert relative_error(update, expected_update) < TOLERANCE


def builtin_trainer(**options: Any) -> Any:
    return make_runtime("Trainer", use_distributed_sampler=True, **options)


@pytest.mark.ranks(2, 4, timeout=250)
@pytest.mark.parametrize("accumulated", [1, 2])
def test_training_and_resuming_match_single_process(
    rank: int, world_size: int, accumulated: int, tmp_path: Path
) -> None:
    initial, videos = wan_and_videos()
    replicas = world_size // 2
    expected = train_in_single_process(initial, videos, replicas=replicas, accumulated=accumulated)
    torch.manual_seed(rank)  # The recipe must not depend on the default generators.

    def fit(epochs: int, checkpoint: Path | None = None) -> Any:
        trainer = builtin_trainer(max_epochs=epochs, accumulate_grad_batches=accumulated)
        module = guide_module(initial, videos, replicas=replicas, shards=2)
        trainer.fit(module, ckpt_path=checkpoint)
        assert module.exchange.stats()["bytes_sent"] > 0
        return trainer

    assert_same_update(fit(EPOCHS).lightning_module, expected, initial)
    fit(1).save_checkpoint(tmp_path / "first.ckpt")
    assert_same_update(fit(EPOCHS, tmp_path / "first.ckpt").lightning_module, expected, initial)


# ---- noise and timesteps -------------------------------------------------------------------------

HINT = r"different samples.*noise or timesteps.*torch\.Generator.*generator="


def fit_with_default_generator(replicas: int) -> Tensor:
    """Train with ``torch.randn_like``, and return this rank's noise of each step."""
    state = torch.get_rng_state()
    module = guide_module(*wan_and_videos(), replicas=replicas, shards=2)
    torch.set_rng_state(state)
    drawn = []

    def training_step(batch: list[Tensor]) -> Tensor:
        latents, text = batch
        noise = torch.randn_like(latents)
        drawn.append(noise)
        velocity = module.transformer((latents + noise) / 2, torch.tensor([500]), text).sample
        return mse_loss(velocity, noise - latents)

    module.training_step = training_step
    builtin_trainer().fit(module)
    return torch.cat(drawn)


@pytest.mark.ranks(2, 4, timeout=250)
def test_default_generator_without_a_common_seed_raises(rank: int, world_size: int) -> None:
    torch.manual_seed(rank)  # Unlike launched processes, forked ones inherit one seed.
    with pytest.raises(ExchangeMismatch, check=advises(HINT)):
        fit_with_default_generator(replicas=world_size // 2)


@pytest.mark.ranks(2, 4, timeout=250)
def test_seed_everything_gives_even_the_replicas_the_same_noise(world_size: int) -> None:
    seed_everything(0)
    noise = fit_with_default_generator(replicas=world_size // 2)
    everyone = Exchange(Ring, RawDDPAdapter()).all_gather(noise[None])
    assert everyone.eq(noise).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", ["hidden_states", "timestep", "encoder_hidden_states"])
def test_any_input_that_differs_raises(name: str, dtype: torch.dtype) -> None:
    original = diffusion.wan_transformer().to(dtype)
    candidates = {
        "hidden_states": torch.randn(2, 1, LATENT_CHANNELS, 6, 32, 32, dtype=dtype),
        "timestep": torch.tensor([[500.0], [500.01]]),
        "encoder_hidden_states": prompt(2)[:, None].to(dtype),
    }

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = split_tokens(copy.deepcopy(original), exchange, "patch_embedding")
        inputs = {key: values[0] for key, values in candidates.items()}
        inputs[name] = candidates[name][exchange.rank]
        with pytest.raises(ExchangeMismatch, check=advises(HINT)):
            model(**inputs)

    simulate(2, program)


def test_shard_compares_a_tensor_that_only_the_loss_uses() -> None:
    original, videos = wan_and_videos()
    latents, text = videos[0]
    masks = torch.rand(2, 1, *latents.shape) < 0.5

    def loss(model: nn.Module, mask: Tensor) -> Tensor:
        velocity: Tensor = model(latents[None], TIMESTEPS[:1], text[None]).sample
        return (velocity * mask).square().mean()

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        model = split_tokens(copy.deepcopy(original), exchange, "patch_embedding")
        with pytest.raises(ExchangeMismatch, check=advises(HINT)):
            shard(masks[exchange.rank], exchange, {2: "ring"})
        return loss(model, shard(masks[0], exchange, {2: "ring"}))

    torch.testing.assert_close(simulate(2, program), [loss(original, masks[0])] * 2)


# ---- pipelines -----------------------------------------------------------------------------------


class Pipeline(NamedTuple):
    """How to build a pipeline, the name of its transformer's embedding, and how to call it."""

    build: Callable[[], Any]
    embedding: str
    is_video: bool = True

    def convert(self, pipe: Any, exchange: Exchange) -> None:
        split_tokens(pipe.transformer, exchange, self.embedding)
        split_height(pipe.vae, exchange)

    def arguments(self) -> dict[str, object]:
        common = {"prompt_embeds": prompt(), "height": 48, "width": 32, "num_inference_steps": 3}
        if self.is_video:
            return {**common, "negative_prompt_embeds": prompt(), "num_frames": 21}
        return {**common, "pooled_prompt_embeds": prompt()[:, 0]}


PIPELINES = {
    "wan": Pipeline(diffusion.wan_pipeline, "patch_embedding"),
    "flux": Pipeline(diffusion.flux_pipeline, "x_embedder", is_video=False),
    "cogvideox": Pipeline(diffusion.cogvideox_pipeline, "patch_embed"),
}


def generate(pipe: Any, arguments: dict[str, object], output_type: str) -> Any:
    pipe.set_progress_bar_config(disable=True)
    generator = torch.Generator().manual_seed(0)
    return pipe(**arguments, output_type=output_type, generator=generator)[0]


def assert_same_frames(actual: Any, expected: Any, output_type: str) -> None:
    tolerance = 1 if output_type == "pil" else 1e-4  # Rounding can change a pixel by one level.
    pixels = np.array(full_tensor(actual).tolist() if output_type == "pt" else actual, dtype=float)
    reference = np.array(expected.tolist() if output_type == "pt" else expected, dtype=float)
    assert reference.std() > 10 * tolerance
    np.testing.assert_allclose(pixels, reference, rtol=0, atol=tolerance)


@pytest.mark.parametrize(("output_type", "size"), [("pt", 2), ("pt", 3), ("np", 2), ("pil", 3)])
@pytest.mark.parametrize("name", PIPELINES)
def test_pipeline_generates_the_frames_of_single_process(
    name: str, output_type: str, size: int
) -> None:
    torch.manual_seed(0)
    original = PIPELINES[name].build()
    arguments = PIPELINES[name].arguments()
    expected = generate(original, arguments, output_type)

    def program(adapter: Adapter) -> None:
        pipe = copy.deepcopy(original)
        PIPELINES[name].convert(pipe, Exchange(Ring, adapter))
        frames = generate(pipe, arguments, output_type)
        assert isinstance(frames, ShardedTensor) == (output_type == "pt")
        assert_same_frames(frames, expected, output_type)

    with record_gathers() as gathers:
        simulate(size, program)
    may_gather = set(UNPATCHIFY.get(name, []))
    if output_type != "pt":
        may_gather.add("numpy")  # Every rank gets the finished frames.
    assert set(gathers) <= may_gather


@pytest.mark.ranks(2, timeout=250)
def test_pipeline_in_real_processes_needs_a_common_seed(rank: int) -> None:
    torch.manual_seed(0)
    pipe = PIPELINES["wan"].build()
    arguments = PIPELINES["wan"].arguments()
    expected = generate(pipe, arguments, "np")
    PIPELINES["wan"].convert(pipe, Exchange(Ring, RawDDPAdapter()))

    torch.manual_seed(rank)
    with pytest.raises(ExchangeMismatch, check=advises(HINT)):
        pipe(**arguments)
    assert_same_frames(generate(pipe, arguments, "np"), expected, "np")

    torch.manual_seed(0)
    assert_same_frames(pipe(**arguments).frames, expected, "np")
