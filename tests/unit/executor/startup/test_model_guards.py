"""The driver's guards against engines that compute another model than the trainer. No torch is needed."""

import asyncio
import json
import random
import re
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from executor.backend.weights import PublishedWeights
from executor.engines.errors import EngineUnreachable
from executor.engines.http.client import ModelInfo
from executor.engines.vllm_plugins.adapter import AdapterLoader
from executor.monitoring.batch_checks import GapWatch
from executor.trainer.models.any_family import probe_tokens
from libra.core.errors import UserError
from tests.support.fake_run import FakeTrainer, run_fake


def warned_steps(gaps, staleness=0.0, dtype="bfloat16", lr=1e-6, entropy=1.0):
    """Each argument but the type is one value, or one for each step. The first step is never stale."""
    watch, found = GapWatch(dtype, lora=True, experts=False), {}
    for step, (gap, lag, rate, nats) in enumerate(
        zip(*np.broadcast_arrays(gaps, staleness, lr, entropy), strict=True), 1
    ):
        figures = {"logprob_diff_mean": gap, "num_tokens": 100, "lr": rate, "entropy": nats}
        found[step] = watch.warning(step, lag if step > 1 else 0.0, figures)
    return {step: line for step, line in found.items() if line}


def test_a_growing_gap_is_named_with_its_causes_and_again_when_it_has_doubled():
    found = warned_steps([6e-7, 0.012, 0.019, 0.025], dtype="float32")
    assert list(found) == [2, 4]
    assert "differ by 0.012 on average, but float32 and a staleness of 0 explain only 0.001" in found[2]
    assert "only a part of the adapter" in found[2]
    assert "learning rate" not in found[2]


def test_a_gap_is_judged_by_the_first_step_within_what_the_precision_allows():
    assert list(warned_steps([0.003, 0.004, 0.044])) == [3]
    assert not warned_steps([0.02, 0.03, 0.044])
    assert list(warned_steps([0.2, 0.2])) == [1]
    assert not warned_steps([0.005, 0.02], entropy=[0.5, 1.0])


@pytest.mark.parametrize(("dtype", "rounding"), [("float32", 1e-6), ("bfloat16", 0.01)])
def test_staleness_and_warm_up_explain_a_gap_that_follows_them_but_not_one_that_keeps_growing(
    dtype, rounding
):
    rng = random.Random(0)
    lags = np.array([0, *(rng.uniform(0, min(4, step / 3)) for step in range(199))])
    rates = 1e-5 * np.minimum(1, np.arange(1, 201) / 20)
    gaps = (rounding + 2000 * lags * np.roll(rates, 1)) * [rng.uniform(0.7, 1.4) for _ in lags]
    assert not warned_steps(gaps, lags, dtype, rates)
    assert warned_steps(gaps + 0.002 * np.maximum(0, np.arange(200) - 20), lags, dtype, rates)


def test_a_run_warns_of_its_gap_and_goes_on(tmp_path, capsys):
    class Drifting(FakeTrainer):
        async def step(self, batch, version):
            return replace(await super().step(batch, version), logprob_diff_mean=0.3 * (version > 1))

    run = run_fake(tmp_path, "max_head_offpolicyness=0", trainer=Drifting())
    said = "\n".join([*run.said, *capsys.readouterr()])
    assert run.outcome.error is None
    assert re.findall(r"warning: step (\d+): the engines' and the trainer's log-probs", said) == ["2"]


def test_a_gap_that_lasts_without_staleness_stops_the_run_after_a_checkpoint(tmp_path):
    class Apart(FakeTrainer):
        async def step(self, batch, version):
            return replace(
                await super().step(batch, version), logprob_diff_mean=0.3 * (version not in (1, 4))
            )

    sets = "max_head_offpolicyness=0", "total_steps=9", "executor.checkpoint.interval_steps=0"
    run = run_fake(tmp_path, *sets, trainer=Apart())
    assert str(run.outcome.error).startswith("in 3 steps in a row without staleness")
    assert [path.name for path in run.root.glob("checkpoints/step-*")] == ["step-000007"]


def test_a_step_without_tokens_says_nothing_about_the_gap():
    watch = GapWatch("bfloat16", lora=False, experts=False)
    assert not watch.warning(1, 0.0, {"logprob_diff_mean": 0.0, "num_tokens": 0, "lr": 1.0})
    assert not watch.warning(2, 0.0, {"logprob_diff_mean": 0.02, "num_tokens": 9, "lr": 1.0})


@pytest.mark.parametrize(
    ("fields", "longest", "on_gpus", "wanted"),
    [
        ({"sliding_window": None, "max_window_layers": 28}, 4096, True, 96),
        ({"text_config": {"sliding_window": 512}}, 4096, True, 608),
        ({"sliding_window": 128, "rope_scaling": {"original_max_position_embeddings": 256}}, 300, True, 300),
        ({"sliding_window": 128, "attention_chunk_size": 8192}, 32768, True, 224),
        ({"sliding_window": 512}, 512, True, 96),
        ({"sliding_window": 512}, 4096, False, 32),
    ],
)
def test_a_probe_passes_the_limits_that_training_passes(tmp_path, fields, longest, on_gpus, wanted):
    (tmp_path / "config.json").write_text(json.dumps(fields))
    assert probe_tokens(tmp_path, longest, SimpleNamespace(num_params=10**9), on_gpus=on_gpus) == wanted


class Sides:
    """A trainer and an engine whose log-probs are -1, or -4 with an adapter. The engine may be wrong."""

    def __init__(self, wrong_from=10**9, applies=1.0, error=""):
        self.wrong_from, self.applies, self.error, self.calls = wrong_from, applies, error, []

    async def logprobs(self, samples, trial_adapter=""):
        return [np.full(len(sample.tokens), -4.0 if trial_adapter else -1.0) for sample in samples]

    async def model_info(self):
        return ModelInfo("model", 4096, None)

    async def score(self, tokens):
        if self.error == "dead":
            raise EngineUnreachable("no connection\nat all")
        return (
            -1
            - 3 * self.applies * (self.calls == ["adapter"])
            - (np.arange(1, len(tokens)) >= self.wrong_from)
        )

    async def call_workers(self, method, folder):
        self.calls.append("adapter" if folder else "base")
        return self.error

    async def reset_prefix_cache(self):
        self.calls.append("reset")

    async def check(self, folder):
        unused = {"start_version": 0, "keep_versions": 1, "vocab_size": 9, "num_probes": 0, "master": None}
        weights = PublishedWeights(
            self, mode="disk", folder=folder, start_path="base", tolerance=0.25, **unused
        )
        await weights.check_model(await weights.probe_model(9, 1120, True), self)


def test_an_engine_that_passes_the_check_serves_the_first_weights_again(tmp_path):
    asyncio.run((sides := Sides(applies=0.9)).check(tmp_path))
    assert sides.calls == ["adapter", "base", "reset"]


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"wrong_from": 1024}, "vLLM and transformers disagree"),
        ({"error": "dead"}, r"vLLM cannot score a probe \(no connection\); see"),
        ({"applies": 0.5}, "does not apply an adapter to base as the trainer does: log-probs"),
        ({"error": "no such layer"}, "no such layer; name other layers in trainer.lora.target_modules"),
    ],
)
def test_an_engine_that_differs_beyond_a_window_or_with_an_adapter_stops_the_run(tmp_path, fault, said):
    with pytest.raises(UserError, match=said):
        asyncio.run(Sides(**fault).check(tmp_path))


def test_an_adapter_arrives_through_a_receiver_that_uses_its_model_as_a_key(monkeypatch):
    """vLLM's NCCL receiver does so from 0.33 on."""
    monkeypatch.setitem(sys.modules, "vllm.lora.request", mock.Mock())
    worker, tensor = mock.Mock(), mock.Mock()
    AdapterLoader.libra_serve_adapter(worker)
    (model,) = {worker.weight_transfer_engine.model}
    model.load_weights([("lora_A.weight", tensor)])
    assert model.tensors == {"lora_A.weight": tensor.to.return_value}
