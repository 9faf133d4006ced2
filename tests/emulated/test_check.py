"""`check` asks the installed vLLM, on a host without a GPU or a driver."""

import pytest

from executor.engines.command import find_vllm
from executor.startup.checks.submitting import ask_vllm
from libra.core.errors import UserError
from libra.cost.serving.speculation import KEY
from tests.support.drafts import with_eagle3
from tests.support.hostgpu.runs import PYTHON, plan_of, tiny_model
from tests.support.tiny_families import make_family
from tests.unit.executor.startup.test_speculation import extra

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

ENGINE = "heterogeneous_rollout.engine"


def test_a_model_that_the_oldest_packages_cannot_serve_is_refused(tmp_path):
    if not find_vllm(PYTHON).is_before(0, 27):
        pytest.skip("this vLLM serves the model")
    with pytest.raises(
        UserError, match=r"^executor.model_path: vllm 0.26.0 cannot serve .*head_dim.* a newer vLLM"
    ):
        ask_vllm(plan_of(make_family("gemma4", tmp_path / "model")))


def test_engines_with_most_features_are_accepted(tmp_path):
    """One is colocated at TP 2, and the other is dedicated and gets its weights over NCCL."""
    model, draft = with_eagle3(tmp_path)
    sets = (
        *("cluster.gpus_per_node=4", "train_gpus=2", "heterogeneous_rollout.instances=[{tp: 2}, {tp: 2}]"),
        *(f"{ENGINE}.quantization=fp8", f"{ENGINE}.kv_cache_dtype=fp8", "executor.sampling.temperature=0.8"),
        f"{KEY}={{enabled: true, method: eagle3, draft_model: {draft}}}",
    )
    (verdict,) = ask_vllm(plan_of(model, *sets))
    assert verdict.word == "ok", verdict


def test_two_settings_that_conflict_are_both_named(tmp_path):
    plan = plan_of(
        tiny_model(tmp_path / "model"),
        extra("--hf-overrides", '{"max_position_embeddings": 16}'),
    )
    with pytest.raises(
        UserError,
        match=r"^\S+max_model_len or \S+extra_args: vllm \S+ refuses this \(.*max_position_embeddings",
    ):
        ask_vllm(plan)
