"""Small random language models and batches, plus a check of sharded against unsharded results."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.parallel import context_parallel, full_tensor
from collectives.testing import simulate

Batch = dict[str, Tensor]

# Each value is paired with the option names that different configuration classes use for it.
_SMALL_CONFIG = [
    (128, "vocab_size vocab_size_per_layer_input"),
    (32, "hidden_size n_embd d_model word_embed_proj_dim lru_width"),
    (48, "intermediate_size ffn_dim decoder_ffn_dim ffn_hidden_size intermediate_size_mlp"),
    (16, "moe_intermediate_size shared_expert_intermediate_size kv_lora_rank q_lora_rank"),
    (2, "num_hidden_layers n_layer n_layers num_layers decoder_layers"),
    (4, "num_attention_heads n_head n_heads num_heads decoder_attention_heads"),
    (2, "num_key_value_heads num_experts_per_tok"),
    (8, "head_dim v_head_dim qk_rope_head_dim qk_nope_head_dim rotary_dim"),
    (4, "num_experts num_local_experts n_routed_experts"),
    (1, "n_group topk_group first_k_dense_replace pad_token_id bos_token_id eos_token_id"),
    (17, "sliding_window attention_chunk_size"),
    (8, "linear_key_head_dim linear_value_head_dim state_size mamba_d_state ssm_state_size"),
    (8, "chunk_size mamba_chunk_size index_head_dim index_topk"),
    (2, "linear_num_key_heads n_groups index_n_heads"),
    (4, "linear_num_value_heads"),
    (0.1, "initializer_range"),
    (True, "is_decoder use_sliding_window"),
    (False, "use_cache"),
]
_HYBRID = {"layer_types": ["linear_attention", "full_attention"]}
# These overrides make a two-layer model include every kind of layer in the architecture.
_MODEL_CONFIGS: dict[str, dict[str, Any]] = {
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "llama4_text": {"no_rope_layers": [1, 0], "floor_scale": 30},
    "mamba2": {"num_heads": 8},
    "qwen3_5_text": _HYBRID,
    "qwen3_next": _HYBRID,
    "recurrent_gemma": {"block_types": ["recurrent", "attention"]},
}


def small_config(model_type: str, **overrides: Any) -> Any:
    from transformers import CONFIG_MAPPING

    config_class = CONFIG_MAPPING[model_type]
    accepted = inspect.signature(config_class).parameters
    options: dict[str, Any] = {
        name: value for value, names in _SMALL_CONFIG for name in names.split() if name in accepted
    }
    options |= {name: 0.0 for name in accepted if "dropout" in name or name.endswith("drop")}
    if "kv_lora_rank" in accepted:  # Latent attention doesn't use grouped queries.
        options["num_key_value_heads"] = 4
    return config_class(**options | _MODEL_CONFIGS.get(model_type, {}) | overrides)


def small_model(model_type: str = "llama", head: str = "ForCausalLM", **overrides: Any) -> Any:
    import transformers

    config = small_config(model_type, **overrides)
    torch.manual_seed(0)
    return getattr(transformers, f"AutoModel{head}").from_config(config)


def small_gemma3() -> Any:
    """Return a vision-language model that encodes each image as four tokens."""
    vision = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    vision |= {"num_hidden_layers": 1, "image_size": 8, "patch_size": 2, "vision_use_head": False}
    layer_types = ["sliding_attention", "sliding_attention", "full_attention"]
    text = small_config("gemma3_text", num_hidden_layers=3, layer_types=layer_types)
    options: dict[str, Any] = {"mm_tokens_per_image": 4, "image_token_index": 2}
    model = small_model("gemma3", text_config=text, vision_config=vision, **options)
    nn.init.normal_(model.model.multi_modal_projector.mm_input_projection_weight)  # Starts at zero.
    return model


def with_images(batch: Batch) -> Batch:
    """Add an image for ``small_gemma3`` to each sample. The first image spans two shards."""
    tokens = batch["input_ids"].clone()
    for row, sample in enumerate(tokens):
        sample[9 + 4 * row : 13 + 4 * row] = 2
    pixels = torch.randn(len(tokens), 3, 8, 8, generator=torch.Generator().manual_seed(0))
    types = (tokens == 2).long()
    return batch | {"input_ids": tokens, "token_type_ids": types, "pixel_values": pixels}


class NanoGPT(nn.Module):
    """A decoder in the style of nanoGPT, with a preallocated KV cache in the style of litgpt."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.wte, self.wpe = nn.Embedding(128, 32), nn.Embedding(64, 32)
        self.ln_1, self.ln_2 = nn.LayerNorm(32), nn.LayerNorm(32)
        self.c_attn, self.c_proj = nn.Linear(32, 96), nn.Linear(32, 32)
        self.mlp = nn.Sequential(nn.Linear(32, 48), nn.GELU(), nn.Linear(48, 32))
        self.lm_head = nn.Linear(32, 128, bias=False)
        self.lm_head.weight = self.wte.weight

    def forward(self, tokens: Tensor, cache: Tensor | None = None, start: int = 0) -> Any:
        batch_size, seq_len = tokens.shape
        positions = torch.arange(start, start + seq_len, device=tokens.device)
        x = self.wte(tokens) + self.wpe(positions)
        qkv = self.c_attn(self.ln_1(x)).split(32, dim=2)
        q, k, v = (y.view(batch_size, seq_len, 4, 8).transpose(1, 2) for y in qkv)
        if cache is None:
            y = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        else:
            k, v = cache[0].index_copy_(2, positions, k), cache[1].index_copy_(2, positions, v)
            mask = positions[:, None] >= torch.arange(k.size(2))
            y = functional.scaled_dot_product_attention(q, k, v, mask)
        x = x + self.c_proj(y.transpose(1, 2).contiguous().view(batch_size, seq_len, 32))
        return self.lm_head(x + self.mlp(self.ln_2(x)))


def make_batch(kind: str, seq_len: int = 41, batch_size: int = 2) -> Batch:
    """Return a "plain", "padded", "packed" or "prompt" batch. Prompts have only a few labels."""
    generator = torch.Generator().manual_seed(seq_len)
    tokens = torch.randint(3, 128, (batch_size, seq_len), generator=generator)
    batch, index = {"input_ids": tokens, "labels": tokens.clone()}, torch.arange(seq_len)
    rows = range(batch_size)
    if kind == "padded":
        mask = torch.stack([index < seq_len - 2 * i if i % 2 else index > 8 + i for i in rows])
        batch["attention_mask"] = mask.long()
        batch["labels"][~mask] = -100
    elif kind == "packed":
        batch["position_ids"] = torch.stack([index % (9 + 14 * i) for i in rows])
        batch["labels"][batch["position_ids"] == 0] = -100
    elif kind == "prompt":
        batch["labels"][:, :-2] = -100
    return batch


def loss_and_gradient(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
    model.zero_grad()
    loss = model(**batch).loss
    loss.backward()
    trainable = [p for p in model.parameters() if p.requires_grad]
    grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in trainable]
    return loss.detach(), torch.cat([grad.flatten() for grad in grads])


def relative_error(actual: Tensor, expected: Tensor) -> float:
    return float(((actual - expected).norm() / expected.norm()).detach())


def sharding_error(
    model: Any,
    batches: list[Batch],
    size: int | tuple[int, ...] = 2,
    step: Callable[[Any, Batch], tuple[Tensor, Tensor]] = loss_and_gradient,
    *,
    embedding: bool = False,
    **options: Any,
) -> float:
    """Return the largest relative error in the loss or gradient on a simulated ring or mesh."""
    topology = Ring(size) if isinstance(size, int) else Mesh(size)

    def program(adapter: Adapter) -> list[tuple[Tensor, Tensor]]:
        sharded = deepcopy(model)
        module = sharded.get_input_embeddings() if embedding else None
        context_parallel(sharded, Exchange(topology, adapter), embedding=module, **options)
        return [step(sharded, batch) for batch in batches]

    errors = []
    for batch, *results in zip(batches, *simulate(topology.size, program), strict=True):
        loss, gradient = step(deepcopy(model), batch)
        losses, gradients = (torch.stack(x) for x in zip(*results, strict=True))
        errors += [relative_error(x, loss) for x in losses]
        errors.append(relative_error(gradients.mean(0), gradient))
    return float(torch.tensor(errors).max())


def router_step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
    """Return the losses and the router logits in one tensor, and the gradient."""
    model.zero_grad()
    output = model(**batch, output_router_logits=True)
    logits = torch.cat(full_tensor(output.router_logits))
    loss = output.loss + logits[7:50].sin().mean()
    loss.backward()
    results = [loss, logits]
    if output.get("aux_loss") is not None:
        results.append(output.aux_loss)
    grads = [p.grad.flatten() for p in model.parameters() if p.grad is not None]
    return torch.cat([x.detach().flatten() for x in results]), torch.cat(grads)
