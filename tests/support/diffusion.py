"""Small diffusers models and pipelines with random weights.

diffusers is imported inside the functions, because it's only installed in the third-party
environment.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

LATENT_CHANNELS = 4
TEXT_FEATURES = 16
TEXT_TOKENS = 8


def prompt(batch_size: int = 1) -> Tensor:
    """Return random embeddings in place of a text encoder's output."""
    return torch.randn(batch_size, TEXT_TOKENS, TEXT_FEATURES)


def wan_transformer() -> Any:
    from diffusers import WanTransformer3DModel

    return WanTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=12,
        in_channels=LATENT_CHANNELS,
        out_channels=LATENT_CHANNELS,
        text_dim=TEXT_FEATURES,
        freq_dim=16,
        ffn_dim=48,
        num_layers=2,
        rope_max_seq_len=32,
    )


def flux_transformer() -> Any:
    from diffusers import FluxTransformer2DModel

    return FluxTransformer2DModel(
        in_channels=4 * LATENT_CHANNELS,  # A token is a patch of 2 x 2 latents.
        num_layers=1,
        num_single_layers=1,
        attention_head_dim=16,
        num_attention_heads=2,
        joint_attention_dim=TEXT_FEATURES,
        pooled_projection_dim=TEXT_FEATURES,
        axes_dims_rope=(4, 6, 6),
    )


def cogvideox_transformer() -> Any:
    from diffusers import CogVideoXTransformer3DModel

    return CogVideoXTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=16,
        in_channels=LATENT_CHANNELS,
        out_channels=LATENT_CHANNELS,
        time_embed_dim=8,
        text_embed_dim=TEXT_FEATURES,
        num_layers=2,
        sample_width=16,
        sample_height=16,
        sample_frames=9,
        max_text_seq_length=TEXT_TOKENS,
        use_rotary_positional_embeddings=True,
    )


def hunyuan_video_transformer() -> Any:
    from diffusers import HunyuanVideoTransformer3DModel

    return HunyuanVideoTransformer3DModel(
        in_channels=LATENT_CHANNELS,
        out_channels=LATENT_CHANNELS,
        num_attention_heads=2,
        attention_head_dim=16,
        num_layers=1,
        num_single_layers=1,
        num_refiner_layers=1,
        guidance_embeds=False,
        text_embed_dim=TEXT_FEATURES,
        pooled_projection_dim=TEXT_FEATURES,
        rope_axes_dim=(4, 6, 6),
    )


def wan_vae() -> Any:
    from diffusers import AutoencoderKLWan

    return AutoencoderKLWan(
        base_dim=4,
        z_dim=LATENT_CHANNELS,
        dim_mult=[1, 1, 1, 1],
        num_res_blocks=1,
        latents_mean=[0.0] * LATENT_CHANNELS,
        latents_std=[1.0] * LATENT_CHANNELS,
    )


def cogvideox_vae() -> Any:
    from diffusers import AutoencoderKLCogVideoX

    return AutoencoderKLCogVideoX(
        block_out_channels=(4, 4, 4, 4),
        latent_channels=LATENT_CHANNELS,
        layers_per_block=1,
        norm_num_groups=2,
    )


def flux_vae() -> Any:
    from diffusers import AutoencoderKL

    return AutoencoderKL(
        down_block_types=["DownEncoderBlock2D"] * 2,
        up_block_types=["UpDecoderBlock2D"] * 2,
        block_out_channels=(8, 8),
        latent_channels=LATENT_CHANNELS,
        norm_num_groups=2,
        shift_factor=0.1,
    )


def wan_pipeline() -> Any:
    from diffusers import UniPCMultistepScheduler, WanPipeline

    scheduler = UniPCMultistepScheduler(prediction_type="flow_prediction", use_flow_sigmas=True)
    return WanPipeline(
        tokenizer=None,
        text_encoder=None,
        transformer=wan_transformer(),
        vae=wan_vae(),
        scheduler=scheduler,
    )


def flux_pipeline() -> Any:
    from diffusers import FlowMatchEulerDiscreteScheduler, FluxPipeline

    return FluxPipeline(
        tokenizer=None,
        tokenizer_2=None,
        text_encoder=None,
        text_encoder_2=None,
        transformer=flux_transformer(),
        vae=flux_vae(),
        scheduler=FlowMatchEulerDiscreteScheduler(),
    )


def cogvideox_pipeline() -> Any:
    from diffusers import CogVideoXDPMScheduler, CogVideoXPipeline

    return CogVideoXPipeline(
        tokenizer=None,
        text_encoder=None,
        transformer=cogvideox_transformer(),
        vae=cogvideox_vae(),
        scheduler=CogVideoXDPMScheduler(),  # This scheduler adds noise at every step.
    )
