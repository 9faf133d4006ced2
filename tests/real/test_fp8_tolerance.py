"""The start-up check's tolerance for FP8, against SmolLM2 rounded as vLLM rounds it, and against wrong models."""

import copy

import numpy as np
import pytest

from executor.monitoring.batch_checks import _ROUNDING
from executor.trainer.models.any_family import PROBE_TOKENS, random_sample
from libra.job.runnable.fast_rollouts import MAX_FP8_PROBE_ERROR
from tests.real.test_colocated import MODEL

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("default")]

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


def rounded(values, by_row=False):
    scale = values.abs().amax(-1, keepdim=True).clamp_min(1e-12) / 448 if by_row else 1.0
    return (values / scale).clamp(-448, 448).to(torch.float8_e4m3fn).float() * scale


def attend_in_fp8(module, query, key, value, *rest, **more):
    sdpa = transformers.AttentionInterface()["sdpa"]
    return sdpa(module, rounded(query), rounded(key), rounded(value), *rest, **more)


def fp8_cache(model):
    transformers.AttentionInterface.register("in_fp8", attend_in_fp8)
    model.config._attn_implementation = "in_fp8"


def fp8_weights(model):
    for layer in model.model.layers.modules():
        if isinstance(layer, torch.nn.Linear):
            layer.weight.data = rounded(layer.weight.data, by_row=True)
            layer.register_forward_pre_hook(lambda _, given: rounded(given[0], by_row=True))


def lost_layer(model):
    for each in model.model.layers[0].parameters():
        each.data.zero_()


def swapped_projections(model):
    for layer in model.model.layers:
        layer.mlp.gate_proj, layer.mlp.up_proj = layer.mlp.up_proj, layer.mlp.gate_proj


def lost_positions(model):
    model.model.rotary_emb.inv_freq.zero_()


@torch.no_grad()
def test_fp8_passes_and_a_wrong_model_does_not():
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    probe = torch.tensor(
        random_sample(np.random.default_rng(0), model.config.vocab_size, PROBE_TOKENS).tokens
    )
    prompt = transformers.AutoTokenizer.from_pretrained(MODEL)("Once upon a time", return_tensors="pt")
    sampled = model.generate(**prompt, do_sample=True, top_k=0, min_new_tokens=64, max_new_tokens=64)[0]

    def logprobs(of):
        tables = [(of(each[None].long()).logits[0, :-1].log_softmax(-1), each) for each in (probe, sampled)]
        return [table.gather(1, each[1:, None].long()) for table, each in tables]

    wanted = logprobs(model)

    def gaps(*changes):
        changed = copy.deepcopy(model)
        for change in changes:
            change(changed)
        found = [(a - b).abs().mean().item() for a, b in zip(logprobs(changed), wanted, strict=True)]
        print([change.__name__ for change in changes], "on the probe and on sampled tokens:", found)
        return found

    for changes in ((fp8_cache,), (fp8_weights,), (fp8_cache, fp8_weights)):
        on_probe, on_samples = gaps(*changes)
        assert 0 < 1.5 * on_probe < MAX_FP8_PROBE_ERROR
        assert 1.5 * on_samples < _ROUNDING["fp8"][1]
    for fault in (lost_layer, swapped_projections, lost_positions):
        assert gaps(fp8_cache, fp8_weights, fault)[0] > 1.2 * MAX_FP8_PROBE_ERROR
