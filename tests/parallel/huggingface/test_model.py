"""Tests of the arguments and outputs of a converted model of transformers."""

from __future__ import annotations

import pickle
import threading
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeMismatch, GatherWarning
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    from_local,
    full_tensor,
    remove_parallelism,
    to_local,
)
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    MASK,
    TOKENS,
    check,
    meshes,
    obstacles,
    rejects_gathers,
    sharded_if_converted,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    sharding_error,
    small_model,
)
from tests.support.sharded import CLONES


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_padding_packing_sparse_labels_and_any_length(size: int) -> None:
    batches = [*BATCHES, make_batch("prompt", 60), make_batch("plain", 2)]
    assert sharding_error(small_model(), batches, size) < 1e-5


def test_lora() -> None:
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    model = get_peft_model(small_model(), config)
    assert sharding_error(model, BATCHES) < 1e-5

    def program(adapter: Adapter) -> int:
        sharded = context_parallel(deepcopy(model), Exchange(Ring, adapter))
        return to_local(sharded(**make_batch("plain", 12)).logits.detach()).size(1)

    assert simulate(2, program) == [6, 6]


@pytest.mark.slow
def test_peft_methods_that_depend_on_the_full_sequence() -> None:
    from peft import LoraConfig, PrefixTuningConfig, PromptTuningConfig, get_peft_model

    tokens = BATCHES[0]["input_ids"][0, 17:19].tolist()
    for config in (
        LoraConfig(task_type="CAUSAL_LM", alora_invocation_tokens=tokens, init_lora_weights=False),
        PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
    ):
        assert sharding_error(get_peft_model(small_model(), config), BATCHES[:2]) < 1e-5
    prefix = PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    with pytest.warns(GatherWarning, match="uses a cache is not sharded"):
        assert sharding_error(get_peft_model(small_model(), prefix), BATCHES[:1]) < 1e-5


@pytest.mark.parametrize(
    "rope",
    [
        {"rope_type": "dynamic"},
        {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [3.0] * 4},
    ],
)
def test_rotary_embeddings_that_depend_on_the_sequence_length(rope: dict[str, Any]) -> None:
    model = small_model(max_position_embeddings=36, rope_parameters={**rope, "factor": 4.0})
    assert sharding_error(model, BATCHES) < 1e-5


def test_positions_that_are_derived_from_the_mask_or_given_in_any_form() -> None:
    plain, padded, packed = BATCHES
    explicit = padded | {"position_ids": padded["attention_mask"].cumsum(1)}
    assert sharding_error(small_model("opt"), [plain, padded, explicit]) < 1e-5
    fractional = padded | {"position_ids": torch.arange(41)[None] / 4}
    masked = packed | {"attention_mask": padded["attention_mask"]}
    assert sharding_error(small_model(), [fractional, masked]) < 1e-5


def test_a_model_that_does_not_separate_documents() -> None:
    def force_mask(self: Any, input_ids: Tensor, attention_mask: Any = None, **kwargs: Any) -> Any:
        mask = torch.ones(input_ids.shape) if attention_mask is None else attention_mask
        return type(self).forward(self, input_ids, mask, **kwargs)

    model = small_model()
    model.model.forward = partial(force_mask, model.model)
    assert sharding_error(model, [make_batch("packed")]) < 1e-5


def test_data_parallel_replicas_may_differ_in_padding_and_length() -> None:
    model, padded = small_model(), make_batch("padded")
    batches = [padded, make_batch("plain", 30)]
    expected = [loss_and_gradient(model, batch) for batch in batches]

    def program(adapter: Adapter) -> tuple[Tensor, Tensor]:
        exchange = Exchange(Mesh((2, 2), axes=("context", "data")), adapter)
        sharded = context_parallel(deepcopy(model), exchange, axis="context")
        loss, gradient = loss_and_gradient(sharded, batches[exchange.rank % 2])
        return loss, exchange.all_reduce(gradient) / 4

    losses, gradients = zip(*simulate(4, program), strict=True)
    torch.testing.assert_close(losses, [loss for loss, _ in expected] * 2)
    assert relative_error(gradients[0], (expected[0][1] + expected[1][1]) / 2) < 1e-5


def test_custom_loss() -> None:
    model = small_model()
    model.loss_function = lambda logits, **_: logits.square().mean()
    assert sharding_error(model, BATCHES) < 1e-5


@pytest.mark.slow
def test_other_arguments() -> None:
    plain, padded, _ = BATCHES
    batches: list[Any] = [
        plain | {"token_type_ids": plain["labels"] % 2},
        plain | {"ignore_index": 5, "num_items_in_batch": torch.tensor(7)},
        plain | {"shift_labels": plain["labels"].flip(1)},
        padded | {"labels": plain["labels"]},  # The loss includes predictions made from padding.
        {"inputs_embeds": torch.randn(2, 41, 32), "labels": plain["labels"]},
    ]
    assert sharding_error(small_model("gpt2"), batches) < 1e-5
    assert sharding_error(small_model(), BATCHES, embedding=True) < 1e-5


@pytest.mark.parametrize("kind", ["plain", "padded", "packed"])
def test_outputs_match_the_unconverted_model_at_every_position(kind: str) -> None:
    original = small_model("mistral")
    batch: Any = make_batch(kind, batch_size=4) | {"output_hidden_states": True}
    if kind == "padded":
        batch["attention_mask"][1, 12:] = 0  # The window of the last tokens holds only padding.
    expected = original(**batch)

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        output = model(**batch)
        assert all(isinstance(x, ShardedTensor) for x in (output.logits, *output.hidden_states))
        torch.testing.assert_close(full_tensor(output.to_tuple()), expected.to_tuple())
        torch.testing.assert_close(
            full_tensor(model(**batch, return_dict=False)), expected.to_tuple()
        )

    simulate(3, program)


def test_following_the_hint_to_train_through_a_cache() -> None:
    def in_two_chunks(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        first, second = batch["input_ids"].split(30, dim=1)
        output = model(first, labels=first)
        name = "cache" if "cache" in output else "past_key_values"
        loss = output.loss + model(second, labels=second, **{name: output[name]}).loss
        gradients = torch.autograd.grad(loss, list(model.parameters()))
        return loss.detach(), torch.cat([gradient.flatten() for gradient in gradients])

    model = small_model(use_cache=True)
    with pytest.raises(ArgumentError, match=r"Convert the model with embedding=model\.get_input"):
        sharding_error(model, BATCHES[:1], 3, in_two_chunks)
    assert sharding_error(model, BATCHES[:1], 3, in_two_chunks, embedding=True) < 1e-5


def test_a_cache_is_complete_or_cannot_be_used() -> None:
    original, tokens = small_model(use_cache=True).eval(), BATCHES[0]["input_ids"]
    expected = original(tokens).logits[:, 30:]
    name = "cache" if "cache" in original(tokens) else "past_key_values"

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        with pytest.raises(ArgumentError, match="pass use_cache=True and no labels"):
            model(tokens[:, 30:], **{name: model(tokens[:, :30])[name]})
        cache = model(tokens[:, :30], use_cache=True)[name]
        torch.testing.assert_close(model(tokens[:, 30:], **{name: cache}).logits, expected)
        # Each rank generates from its own prompt.
        prompt = tokens[exchange.rank, None]
        for use_cache in (False, True):
            options = {"max_new_tokens": 2, "use_cache": use_cache}
            assert model.generate(prompt, **options).equal(original.generate(prompt, **options))

    simulate(2, program)


@pytest.mark.slow
def test_generation_copies_and_saved_model(tmp_path: Path) -> None:
    original = small_model("mistral")
    model = context_parallel(deepcopy(original), Exchange(Ring, RawDDPAdapter(alone=True)))
    prompt = {name: x for name, x in make_batch("padded").items() if name != "labels"}
    for copy in (deepcopy(model), pickle.loads(pickle.dumps(model))):
        torch.testing.assert_close(*(loss_and_gradient(m, BATCHES[0]) for m in (copy, original)))

    model.save_pretrained(tmp_path)
    assert all("collectives" not in path.read_text() for path in tmp_path.glob("*.json"))
    loaded = type(original).from_pretrained(tmp_path)
    torch.testing.assert_close(loaded.state_dict(), original.state_dict())
    expected = original.generate(**prompt, max_new_tokens=4)
    for other in (model, loaded):
        assert other.generate(**prompt, max_new_tokens=4, use_cache=True).equal(expected)


@meshes
@rejects_gathers
def test_multiple_choice_and_the_loss_of_a_replica(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        output = model(input_ids=x, labels=x)
        return output.loss, sharded_if_converted(model, output.logits)[:, -2].argmax(-1)

    check(small_model(), job, shape)


@meshes
@rejects_gathers
def test_distillation(shape: tuple[int, int]) -> None:
    def job(models: Any, x: Tensor) -> tuple[Tensor, ...]:
        student, teacher = (m(input_ids=x[:, :13]).logits.log_softmax(-1) for m in models)
        mean = (teacher.exp() * (teacher - student)).sum(-1).mean()
        return (mean + functional.kl_div(student, teacher, reduction="sum", log_target=True),)

    def convert(models: Any, exchange: Exchange, axis: str) -> Any:
        return nn.ModuleList(context_parallel(m, exchange, axis=axis) for m in models)

    teacher = small_model("qwen2").requires_grad_(False)
    check(nn.ModuleList([small_model(), teacher]), job, shape, convert)


@meshes
@rejects_gathers
def test_head_on_hidden_states(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        states = model(input_ids=x, labels=x, output_hidden_states=True).hidden_states
        loss = model.value_head(states[-1][:, -1]).square().mean() + states[1].mean()
        return loss, *torch.autograd.grad(loss, states, retain_graph=True)

    model = small_model()
    model.value_head = nn.Linear(32, 1)
    check(model, job, shape)


@meshes
@rejects_gathers
def test_calling_the_backbone(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        hidden = sharded_if_converted(model, model.model(x, MASK).last_hidden_state)
        return (model.lm_head(hidden).logsumexp(-1).mean(),)

    check(small_model(), job, shape)


@pytest.mark.parametrize("shape", [(1, 1), (1, 2), (1, 3), (1, 5), (2, 2)], ids=str)
@rejects_gathers
def test_dpo(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        logits = model(input_ids=x, attention_mask=MASK).logits
        if shape[1] > 1:
            sharded_if_converted(model, logits)
        scores = logits[:, :-1].log_softmax(-1).gather(2, x[:, 1:, None]).squeeze(2)
        chosen, rejected = (scores * MASK[:, 1:]).sum(1)
        return (-functional.logsigmoid(0.01 * (chosen - rejected)),)

    check(small_model(), job, shape)


@pytest.mark.sample(
    "-llama-(1, 2)", "ForSequenceClassification-bert-(1, 2)", "ForTokenClassification-bert-(2, 2)"
)
@meshes
@pytest.mark.parametrize("model_type", ["llama", "bert"])
@pytest.mark.parametrize("head", ["", "ForSequenceClassification", "ForTokenClassification"])
@rejects_gathers
def test_heads_of_decoders_and_encoders(shape: tuple[int, int], model_type: str, head: str) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        inputs = {"input_ids": x.masked_fill(MASK == 0, 1), "attention_mask": MASK}
        if not head:
            hidden = sharded_if_converted(model, model(**inputs).last_hidden_state)
            return hidden.sin().mean(), hidden
        output = model(**inputs, labels=x % 2 if "Token" in head else x[:, 0] % 2)
        return output.loss, output.logits

    options = {"is_decoder": False} if model_type == "bert" else {}
    check(small_model(model_type, head, **options).eval(), job, shape)


@rejects_gathers
def test_labels_of_encoders_and_weights_in_evaluation_are_compared() -> None:
    original, tokens = small_model("bert", "ForMaskedLM", is_decoder=False), TOKENS[0]

    @torch.no_grad()
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        with pytest.raises(ExchangeMismatch, match="different samples"):
            model(tokens, labels=tokens.roll(exchange.rank, 0))
        for parameter in model.parameters():
            parameter.add_(exchange.rank)
        with pytest.raises(ExchangeMismatch, match="different weights"):
            model(tokens)

    simulate(2, program)


@rejects_gathers
def test_gradients_that_are_not_averaged_are_detected_behind_a_replicated_head() -> None:
    original = small_model("bert", "ForSequenceClassification", is_decoder=False).eval()

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        model(TOKENS[0]).logits.sum().backward()
        torch.optim.SGD(model.parameters()).step()
        with pytest.raises(ExchangeMismatch, match="different weights"):
            model(TOKENS[0])

    simulate(2, program)


@rejects_gathers
def test_packed_documents_are_separated_only_without_a_cache_as_in_transformers() -> None:
    model, batch = small_model(use_cache=True), make_batch("packed")
    batches: list[Any] = [batch, batch | {"use_cache": False}]
    assert model(**batches[0]).loss != model(**batches[1]).loss
    assert sharding_error(model, batches) < 1e-5


def test_packed_documents_with_checkpoints_but_without_gradients() -> None:
    original = small_model(use_cache=True)
    original.gradient_checkpointing_enable()

    @torch.no_grad()
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        output = model(**batch)
        return output.loss, full_tensor(output.logits)

    assert sharding_error(original, BATCHES[2:], 2, step) < 1e-5


@pytest.mark.parametrize("clone", CLONES)
def test_a_copy_of_a_submodule_leaves_the_model_out(clone: str) -> None:
    original = small_model()
    hidden = torch.randn(2, 8, 32)
    positions = original.model.rotary_emb(hidden, torch.arange(8)[None])
    calls: dict[str, Any] = {
        "model.layers.0.mlp": lambda module: module(hidden),
        "model.layers.0": lambda module: module(hidden, position_embeddings=positions),
        "model": lambda module: module(TOKENS[0]).last_hidden_state,
    }

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange, fused_loss=True)
        model(**BATCHES[0])
        model.lock = threading.Lock()  # It cannot be copied.
        if exchange.rank == 0:
            for path, call in calls.items():
                output = call(CLONES[clone](model.get_submodule(path)))
                torch.testing.assert_close(output, call(original.get_submodule(path)))
                output.sum().backward()
        assert all(parameter.grad is None for parameter in model.parameters())
        assert obstacles(model, lambda: model(**BATCHES[0])) == [None, None]

    simulate(2, program)


@pytest.mark.ranks(2, timeout=120)
def test_the_layers_of_a_copied_model_are_still_local() -> None:
    from peft import LoraConfig, get_peft_model

    original: Any = get_peft_model(small_model(), LoraConfig(init_lora_weights=False))
    model = context_parallel(deepcopy(original), Exchange(Ring, RawDDPAdapter()))
    layer = model.get_base_model().model.layers[0]
    expected = original(**BATCHES[0]).loss
    for clone in CLONES.values():
        # A part may be restored before its conversion, or after it if it refers to the model.
        layer.owner = [model]
        copies = [clone(model), clone(layer.forward).module.owner[0]]
        del layer.owner
        copies.append(clone([layer, model])[1])
        for copy in copies:
            assert obstacles(copy, partial(copy, **BATCHES[0])) == [None, None]
            loss = copy(**BATCHES[0]).loss
            torch.testing.assert_close(loss, expected)
            loss.backward()
    assert all(parameter.grad is None for parameter in model.parameters())


def test_a_copied_backbone_can_be_converted() -> None:
    original = small_model()

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        backbone = context_parallel(deepcopy(model.model), exchange)
        assert obstacles(backbone, lambda: backbone(TOKENS[0])) == [None, None]
        output = backbone(TOKENS[0])[0]
        assert isinstance(output, ShardedTensor)
        torch.testing.assert_close(full_tensor(output), original.model(TOKENS[0])[0])

    simulate(2, program)


def test_a_copied_layer_can_be_put_into_the_model() -> None:
    def step(model: Any, batch: Batch) -> Any:
        model.model.layers[1] = deepcopy(model.model.layers[1])
        return loss_and_gradient(model, batch)

    assert sharding_error(small_model(), BATCHES, 2, step) < 1e-5


@pytest.mark.sample("fused")
@pytest.mark.parametrize("variant", ["plain", "fused"])
def test_export_in_single_process(variant: str) -> None:
    original = small_model(use_cache=False)
    exchange = Exchange(Ring(4), RawDDPAdapter())
    model = context_parallel(deepcopy(original), exchange, fused_loss=variant == "fused")
    model = pickle.loads(pickle.dumps(model))
    batch = make_batch("plain")
    expected = original(**batch)
    torch.testing.assert_close(model(**batch).loss, expected.loss)
    zeros = {name: torch.zeros_like(x) for name, x in batch.items()}
    exported = torch.export.export(model, (), zeros).module()
    torch.testing.assert_close(exported(**batch)[:2], expected[:2])


def test_an_override_that_someone_has_wrapped_does_nothing_after_removal() -> None:
    original = small_model()

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        model(**BATCHES[0])
        mlp = model.model.layers[0].mlp
        mlp.forward = partial(mlp.forward)
        remove_parallelism(model)
        x = from_local(torch.ones(1, 4, 32), exchange, {1: 0})
        with patch.object(mlp.forward.func, "obstacle") as obstacle:
            mlp(x)
        obstacle.assert_not_called()

    simulate(2, program)


@pytest.mark.filterwarnings("ignore:`past_key_values` is deprecated")  # Older versions need it.
def test_the_fix_for_a_forward_that_continues_from_its_own_cache() -> None:
    original = small_model(num_hidden_layers=1)
    tokens = TOKENS[0]

    def in_two_chunks(model: Any, input_ids: Tensor, labels: Tensor) -> Any:
        cache = model.model(input_ids[:, :6], use_cache=True).past_key_values
        hidden = model.model(input_ids[:, 6:], past_key_values=cache).last_hidden_state
        return functional.cross_entropy(model.lm_head(hidden).mT, labels[:, 6:])

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        model = deepcopy(original)
        model.forward = partial(in_two_chunks, model)
        with pytest.raises(ArgumentError, match=r"embedding=model\.get_input_embeddings\(\)"):
            context_parallel(model, exchange)(tokens, labels=tokens)
        remove_parallelism(model)
        context_parallel(model, exchange, embedding=model.get_input_embeddings())
        return model(tokens, labels=tokens)

    torch.testing.assert_close(simulate(2, program), [in_two_chunks(original, tokens, tokens)] * 2)
