"""The printed ranges are asymmetric, and widen for what is not modelled."""

import re

import pytest

import sim
from sim.advice.readers.frameworks import FRAMEWORKS
from sim.advice.wording import RATIO, STEP, ErrorEstimates
from tests.unit.sim.advice.jobs import log, prepared, script, step_s
from tests.unit.sim.advice.test_engines import SLIME, VLLM, written

pytestmark = pytest.mark.usefixtures("small_search")
SHORT = {"gpu": "H100", "mean_response_tokens": 200}


def test_the_table_prints_the_measured_deciles_around_a_step_and_a_ratio(tmp_path):
    advice = sim.advise(script(tmp_path, {"A.rollout.enforce_eager": True}), **SHORT, max_staleness=0)
    given, best = advice.options[:2]
    step, low, high = map(
        float, re.search(r"as given .* ([\d.]+) \(([\d.]+) to ([\d.]+)\)", str(advice)).groups()
    )
    assert (low / step, high / step) == pytest.approx(STEP, rel=0.05)
    assert high - step > 1.5 * (step - low)
    ratio, (least, most) = best.step_s / given.step_s, best.ratio_range
    assert least < RATIO[0] * ratio < RATIO[1] * ratio < most
    assert f"({100 * (least - 1):+.0f} to {100 * (most - 1):+.0f})" in str(advice)


def test_an_error_that_is_a_share_of_the_truth_reaches_further_up():
    low_s, high_s = ErrorEstimates(25.0, "").step_range(60.0)
    assert (60 / low_s - 1, 60 / high_s - 1) == pytest.approx((0.25, -0.25))


@pytest.mark.parametrize(
    ("changes", "factors", "named"),
    [
        ({"trainer.test_freq": 5, "A.model.use_fused_kernels": True}, (1, 1), ""),
        ({"+A.rollout.engine_kwargs.vllm.disable_log_requests": True}, (1, 1), ""),
        ({"algorithm.adv_estimator": "remax"}, (1, 2), "remax"),
        ({"A.actor.fsdp_config.offload_policy": True}, (1, 2), "offload_policy"),
        ({"A.rollout.skip_rollout": True}, (0.5, 1), "skip_rollout"),
        ({"+A.rollout.engine_kwargs.vllm.cpu_offload_gb": 8}, (0.5, 2), "cpu_offload_gb"),
        ({"+algorithm.second_pass": True}, (0.5, 2), "an unknown key"),
        ({"A.rollout.multi_turn.enable": True}, (1, 2), "tools"),
        ({"algorithm.filter_groups.enable": True}, (0.5, 2), "dynamic sampling"),
    ],
)
def test_what_can_dominate_widens_the_range_and_a_flag_is_named(tmp_path, changes, factors, named):
    job = prepared(script(tmp_path, changes), **SHORT)
    assert job.evidence.step_range(1.0) == pytest.approx((factors[0] * STEP[0], factors[1] * STEP[1]))
    assert [named in each for each in job.warnings if "may dominate" in each] == [True] * bool(named)
    assert (job.evidence.ratio_range(0.5)[1] > 0.8) == (factors != (1, 1))


def test_a_topic_widens_the_range_unless_it_is_known_to_be_minor():
    topics = sorted({topic.finding() for each in FRAMEWORKS for topic in each.NOT_MODELLED})
    assert [each for each in topics if not ErrorEstimates(0.0, "").widened([each]).doubts] == [
        "DeepEP",
        "LoRA in the critic",
        "checkpoints",
        "engine options",  # each is judged by `ENGINE_OPTIONS`
        "evaluation",
        "fused kernels",
        "interleaved or uneven pipelines",
        "interleaved pipelines",
        "kernel and optimizer options",
        "kernel and overlap options",
        "kernel, sharding and loading options",
        "multi-token prediction",
        "offloading between stages",
        "partial FSDP sharding",
        "routing replay",
        "the data plane",
        "validation",
    ]


def test_a_log_narrows_the_range_of_its_own_job_only(tmp_path):
    path, times = script(tmp_path), log(tmp_path, {"step": 12.0, "gen": 9.0, "update_actor": 2.0})
    own, longer = (
        sim.advise(path, gpu="H100", log=times, max_staleness=0, mean_response_tokens=each).options[0]
        for each in (None, 900)
    )
    unfitted = prepared(path, mean_response_tokens=300, mean_prompt_tokens=100)  # if it was edited since
    assert own.step_range_s == pytest.approx((12.0, step_s(unfitted)), rel=0.005)
    assert longer.step_range_s[1] > 1.2 * longer.step_range_s[0]


@pytest.mark.parametrize(
    ("command", "named"),
    [
        (f"{SLIME} --rm-type remote_rm --rm-url $URL", "--rm-url"),
        (f"{SLIME} --debug-rollout-only", "--debug-rollout-only"),
        (f"{SLIME} --custom-config-path mine.yaml", "--custom-config-path"),
        (f"{VLLM} reward_model.sandbox_fusion.url=$URL", "sandbox_fusion.url"),
        (f"{VLLM} +A.model.override_config.num_hidden_layers=2", "num_hidden_layers"),
        (f"export CUDA_LAUNCH_BLOCKING=1\n{VLLM}", "CUDA_LAUNCH_BLOCKING"),
        (f"CUDA_LAUNCH_BLOCKING=1 {SLIME}", "CUDA_LAUNCH_BLOCKING"),
        (f"CUDA_LAUNCH_BLOCKING=0 {SLIME}", ""),
    ],
    ids=range(8),
)
def test_a_server_a_debug_switch_and_another_file_widen_the_range(tmp_path, command, named):
    job = prepared(written(tmp_path, command), **SHORT)
    assert [named in each for each in job.evidence.doubts] == [True] * bool(named)


def test_the_limit_of_verls_rollout_beats_that_of_its_data(tmp_path):
    key = "actor_rollout_ref.rollout.response_length"
    assert prepared(script(tmp_path, {key: 256}), **SHORT).job["max_new_tokens"] == 256
    assert prepared(script(tmp_path), **SHORT, sets={key: "300"}).job["max_new_tokens"] == 300
