"""The FSDP backend's start-up check on one rank, against transformers' automatic class loaded apart."""

import dataclasses
import json

import numpy as np
import pytest

from executor.testing.tiny_model import make_tiny_model
from executor.trainer.models.any_family import random_sample
from executor.trainer.spec import TrainerSpec
from libra.core.errors import UserError
from libra.cost.layers import LoraConfig
from tests.real.test_fsdp import alone  # noqa: F401
from tests.support.every_family import make_tiny
from tests.support.plain_grpo import Plain, assert_equal_tensors, batch_of, config_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

LONG_ROPE = {
    "rope_type": "longrope", "rope_theta": 1e4, "original_max_position_embeddings": 128,
    "short_factor": [1.0] * 16, "long_factor": [1 + i * i / 8 for i in range(16)],
}  # fmt: skip
PHI = {"rope_parameters": LONG_ROPE, "original_max_position_embeddings": 128}


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    return make_tiny_model(tmp_path_factory.mktemp("check") / "tokenizer")


@pytest.fixture
def model(tmp_path, tokenizer):
    def make(model_type, **own):
        own = {"num_hidden_layers": 2, "max_position_embeddings": 2048} | own
        return make_tiny(model_type, None, tmp_path / model_type, tokenizer, **own)

    return make


@pytest.fixture
def start(alone):  # noqa: F811
    from executor.trainer.loop.training import Trainer

    def make(folder, longest=256, **more):
        config = dataclasses.replace(config_of(), fsdp=True, max_seq_length_tokens=longest, **more)
        return Trainer(TrainerSpec(config, str(folder), 0, 0), alone)

    return make


def samples(*lengths):
    return tuple(random_sample(np.random.default_rng(7), 256, length) for length in lengths)


def assert_exact(trainer, folder, length=220):
    both, plain = samples(length, length * 2 // 3), Plain(folder, None)
    for sample, found in zip(both, trainer.logprobs(both), strict=True):
        np.testing.assert_allclose(found[1:], plain.logprobs(sample), atol=1e-4)


def test_a_mistral_with_layer_types_has_a_window_only_in_its_sliding_layers(model, start):
    folder = model("ministral", sliding_window=128, layer_types=["full_attention", "sliding_attention"])
    named = {"model_type": "mistral", "architectures": ["MistralForCausalLM"]}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | named))
    assert_exact(start(folder), folder)


def test_a_window_that_only_the_mask_has_holds_beyond_every_probe_and_for_the_reference(model, start):
    folder = model("phimoe", sliding_window=1100, num_hidden_layers=1)
    trainer = start(folder, 2048)
    assert not trainer.notes
    assert_exact(trainer, folder, 1300)
    backend, batches = trainer._backend, trainer.packer.pack(samples(1300))
    softmax = batch_of(1).softmax
    assert backend.score(batches, softmax, reference=True)[0].equal(backend.score(batches, softmax)[0])


@pytest.mark.parametrize(
    ("model_type", "own"),
    [("falcon_h1", {"lm_head_multiplier": 0.25}), ("minicpm3", {"dim_model_base": 32})],
    ids=["after the output layer", "before it"],
)
def test_the_scale_of_the_logits_is_the_models_own(model, start, model_type, own):
    folder = model(model_type, **own)
    assert_exact(start(folder), folder)


@pytest.mark.parametrize(("longest", "prefix_of"), [(256, 200), (128, 90)])
def test_long_rope_takes_its_factors_by_the_context_and_not_by_a_neighbour(model, start, longest, prefix_of):
    folder = model("phi3", **PHI)
    trainer, (short, long) = start(folder, longest), samples(90, prefix_of)
    wanted = Plain(folder, None).logprobs(long)[:89]
    for batch in ((short,), (short, long)):
        np.testing.assert_allclose(trainer.logprobs(batch)[0][1:], wanted, atol=1e-4)
    assert ["long factors" in note for note in trainer.notes] == [True] * (longest > 128)


def test_a_model_that_rescales_a_batch_by_a_position_beyond_every_probe_is_refused(model, start, monkeypatch):
    monkeypatch.setattr("executor.trainer.common.pretrained.long_ropes", lambda *_: [])
    rope = LONG_ROPE | {"original_max_position_embeddings": 1500}
    folder = model("phi3", rope_parameters=rope, original_max_position_embeddings=1500)
    with pytest.raises(UserError, match="differs from the model's own by"):
        start(folder, 2048)


def test_logits_of_an_unknown_form_are_refused_in_one_line(model, start, monkeypatch):
    from transformers import LlamaForCausalLM

    def forward(self, own=LlamaForCausalLM.forward, **inputs):
        return dataclasses.replace(output := own(self, **inputs), logits=output.logits.asinh())

    monkeypatch.setattr(LlamaForCausalLM, "forward", forward)
    with pytest.raises(UserError, match=r"^model .*cannot compute this model's logits.*use another model$"):
        start(model("llama"))


def test_a_mask_of_another_shape_takes_the_models_own_attention(model, start, monkeypatch):
    from transformers import masking_utils

    def in_chunks(size):
        return lambda row, head, query, key: (key <= query) & (key // size == query // size)

    monkeypatch.setattr(masking_utils, "sliding_window_causal_mask_function", in_chunks)
    folder = model("mistral", sliding_window=128)
    trainer = start(folder)
    assert "sdpa attention, because" in trainer.notes[0]
    assert "neither causal nor a sliding window" in trainer.notes[0]
    assert_exact(trainer, folder)


def test_a_fast_attention_that_is_wrong_only_beyond_the_window_is_not_used(model, start, monkeypatch):
    from executor.trainer.fsdp import attention

    def windowless(*given, own=attention._blockwise_attention):
        return own(*given[:5], 0, None)

    monkeypatch.setattr(attention, "_blockwise_attention", windowless)
    trainer = start(folder := model("mistral", sliding_window=128))
    assert "sdpa attention, because a faster pass differs" in trainer.notes[0]
    assert_exact(trainer, folder)


def test_a_soft_cap_that_transformers_default_attention_omits_is_kept(model, start):
    trainer = start(folder := model("gemma2", attn_logit_softcapping=1.0, layer_types=None))
    assert not trainer.notes
    assert_exact(trainer, folder)


def test_a_layer_that_refuses_packed_sequences_gets_padded_rows(model, start, monkeypatch):
    """transformers does this from 5.20.2 on, for recurrent layers without their optional kernels."""
    from transformers.models.llama.modeling_llama import LlamaAttention

    def forward(self, own=LlamaAttention.forward, **inputs):
        if "seq_idx" in inputs:
            raise ValueError("packed sequences need a kernel")
        return own(self, **inputs)

    monkeypatch.setattr(LlamaAttention, "forward", forward)
    trainer = start(folder := model("llama"))
    assert trainer.notes[0].endswith("row, because a packed pass fails (packed sequences need a kernel)")
    assert_exact(trainer, folder)
    assert trainer.step(batch_of(1), 1).updated


def test_a_trial_adapter_is_scored_as_written_and_leaves_no_trace(model, start, tmp_path):
    import peft
    import torch

    folder, probe = model("llama"), samples(40)
    trainer, plain = start(folder, lora=LoraConfig(rank=4)), Plain(folder, None)
    weights, state = trainer.gather_weights(), torch.get_rng_state()
    weights = {name: each.clone() for name, each in weights.items()}
    tried, base = trainer.logprobs(probe, str(tmp_path / "trial"))[0], trainer.logprobs(probe)[0]
    assert torch.get_rng_state().equal(state)
    assert_equal_tensors(trainer.gather_weights(), weights)
    assert np.abs(tried - base).mean() > 0.25
    plain.model = peft.PeftModel.from_pretrained(plain.model, tmp_path / "trial")
    np.testing.assert_allclose(tried[1:], plain.logprobs(probe[0]), atol=1e-4)
