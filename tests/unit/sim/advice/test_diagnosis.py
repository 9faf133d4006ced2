"""A log is explained stage by stage, and the time that no cost explains is never part of a gain."""

import gzip
import pprint

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import sim
from libra.core.errors import UserError
from sim.advice.readers.logs import read_log
from sim.advice.request import Request, read_inputs
from tests.support.advice import shrink_search
from tests.support.examples import examples
from tests.unit.sim.advice.jobs import log, prepared, script, step_s

EAGER = {"A.rollout.enforce_eager": True}
TIMES = {"generate_sequences": 15.0, "gen": 16.0, "old_log_prob": 0.3, "update_actor": 1.2, "step": 20.0}
INSIDE = {
    "step": (),
    "reward": ("step",),
    "update_weights": ("step",),
    "testing": ("step",),
    "gen": ("step",),
    "reshard": ("gen", "step"),
    "agent_loop/tool_calls/mean": ("gen", "step"),
}
"""The timers outside decoding and training, each with those that contain it."""


def rows_of(fit):
    return {row["stage"]: row for row in fit["diagnosis"]}


def with_more(added):
    times = dict(TIMES)
    for name, seconds in added.items():
        for each in (name, *INSIDE[name]):
            times[each] = times.get(each, 0.0) + seconds
    return times


@pytest.fixture(scope="module")
def saved_s(tmp_path_factory):
    """Return a function that gives the seconds that each setup and each change is said to save."""
    folder, known = tmp_path_factory.mktemp("saved"), {}

    def saved(added):
        if (key := repr(added)) not in known:
            advice = sim.advise(
                script(folder, EAGER), gpu="H100", log=log(folder, with_more(added)), max_staleness=0
            )
            first, best = advice.options[0], advice.options[advice.advised]
            known[key] = {each.name: first.step_s - each.step_s for each in advice.options}
            known[key] |= {name: -percent / 100 * first.step_s for name, percent in best.shares.items()}
        return known[key]

    return saved


@pytest.mark.usefixtures("small_search")
def test_time_outside_decoding_and_training_never_raises_a_saving(saved_s):
    @settings(max_examples=examples(32, in_ci=3), deadline=None)
    @given(st.dictionaries(st.sampled_from(sorted(INSIDE)), st.floats(0.5, 500), min_size=1))
    @example(dict.fromkeys(INSIDE, 9.0))
    def check(added):
        before, after = saved_s({}), saved_s(added)
        assert before["CUDA graphs"] > 3
        assert all(seconds <= before[name] + 1e-6 for name, seconds in after.items())

    check()


def test_engines_are_fitted_to_the_innermost_timer_and_the_rest_is_the_finding(tmp_path):
    path = script(tmp_path, EAGER)
    plain, slow = (prepared(path, log=log(tmp_path, with_more(each))) for each in ({}, {"gen": 200.0}))
    assert slow.timer.calibration == plain.timer.calibration
    assert slow.timer.times(slow.study.given()).generation_s == pytest.approx(15, rel=0.01)
    assert step_s(slow) == pytest.approx(220)
    assert rows_of(slow.fit)["rest of generation"]["logged_s"] == pytest.approx(201)
    (finding,) = slow.fit["findings"]
    assert finding.startswith("Rest of generation: 201.0 s, 91% of the step")


@pytest.mark.parametrize("inner", [{}, {"generate_sequences": 100.0}])
def test_the_engines_are_slowed_by_at_most_a_factor_of_two(tmp_path, inner):
    times = {"gen": 101.0, "update_actor": 1.2, "step": 105.0, **inner}
    job = prepared(script(tmp_path, EAGER), log=log(tmp_path, times))
    assert (job.timer.calibration.rollout, step_s(job)) == pytest.approx((2, 105))
    assert "which the fit cannot explain" in " ".join(job.warnings)


def test_each_stage_of_training_is_fitted_to_its_own_timer(tmp_path):
    expected = prepared(script(tmp_path), mean_response_tokens=300, mean_prompt_tokens=100).study.stages_s()
    times = {
        "old_log_prob": 1.8 * expected["log-probs"],
        "update_actor": 0.7 * expected["update"],
        "step": 30.0,
    }
    job = prepared(script(tmp_path), log=log(tmp_path, times))
    fitted = {name: job.timer.calibration.training * each for name, each in job.study.stages_s().items()}
    assert fitted == pytest.approx(
        expected | {"log-probs": times["old_log_prob"], "update": times["update_actor"]}
    )


@pytest.mark.usefixtures("small_search")
@pytest.mark.parametrize(("timer", "stage"), [("agent_loop/tool_calls/mean", "tools"), ("reward", "rewards")])
def test_a_slow_stage_outside_the_gpus_is_the_bottleneck(tmp_path, timer, stage):
    path = script(tmp_path, {"A.rollout.multi_turn.enable": True, **EAGER})
    advice = sim.advise(path, gpu="H100", log=log(tmp_path, with_more({timer: 150.0})), max_staleness=0)
    assert {each.bottleneck for each in advice.options} == {stage}
    assert f"{stage.capitalize()}: 150.0 s, 88% of the step" in str(advice)


def test_a_log_is_fitted_at_its_own_lengths_and_predicts_the_flags(tmp_path):
    path, own = script(tmp_path, EAGER), log(tmp_path, TIMES)
    plain, longer = prepared(path, log=own), prepared(path, log=own, mean_response_tokens=900)
    assert longer.timer.calibration == plain.timer.calibration
    assert step_s(longer) > step_s(plain) + 0.5  # the longest response is at the limit in both
    assert "has 300 response tokens, and the job 900" in " ".join(longer.warnings)


def test_other_lengths_keep_the_spread_of_the_log(tmp_path):
    job = prepared(
        script(tmp_path), log=log(tmp_path, TIMES, " - response_length/max:400.0"), mean_response_tokens=450
    )
    assert np.percentile(job.timer.sizes.output_tokens, 99) == pytest.approx(600, rel=0.03)


def test_a_log_is_fitted_on_the_gpus_that_its_throughput_implies(tmp_path):
    own = log(tmp_path, TIMES, " - perf/total_num_tokens:25600 - perf/throughput:160.0")
    plain, more = (prepared(script(tmp_path, EAGER), log=own, gpus=each) for each in (None, 16))
    assert more.timer.calibration == plain.timer.calibration
    assert "has 8 GPUs, and the job 16" in " ".join(more.warnings)
    silent = prepared(script(tmp_path, EAGER), log=log(tmp_path, TIMES), gpus=16)
    assert silent.timer.calibration == plain.timer.calibration
    assert "has 8 GPUs, and the job 16" in " ".join(silent.warnings)


def test_a_log_is_fitted_to_its_own_configuration_where_the_script_differs(tmp_path):
    rollout = {"name": "vllm", "n": 4, "tensor_model_parallel_size": 1, "enforce_eager": True}
    model = {"path": "Qwen/Qwen2.5-7B", "use_remove_padding": True}
    actor = {"ppo_mini_batch_size": 16, "use_dynamic_bsz": True, "ppo_max_token_len_per_gpu": 4096}
    config = {
        "actor_rollout_ref": {"actor": actor, "model": model, "rollout": rollout},
        "algorithm": {"adv_estimator": "grpo"},
        "data": {"train_batch_size": 16, "max_prompt_length": 512, "max_response_length": 1024},
        "trainer": {"nnodes": 1, "n_gpus_per_node": 8, "use_v1": True},
    }
    own = log(tmp_path, TIMES, head=pprint.pformat(config) + "\n")
    same, changed = (
        prepared(script(tmp_path, {"A.rollout.enforce_eager": each}), log=own) for each in (True, False)
    )
    assert (same.warnings, changed.timer.calibration) == ([], same.timer.calibration)
    assert step_s(changed) < step_s(same) - 3
    assert "enforce_eager is False here, and was True in" in " ".join(changed.warnings)
    removed = read_inputs(Request(script(tmp_path), log=own)).source.warnings
    assert removed == [
        f"actor_rollout_ref.rollout.enforce_eager is not set here, so it is True as in {own} (--set)"
    ]


@pytest.mark.parametrize("mode", [{}, {"trainer.v1.trainer_mode": "separate_async"}], ids=["sync", "async"])
def test_the_fit_moves_no_faster_than_the_logged_times(tmp_path, mode):
    path, explained = script(tmp_path, mode), []
    for seconds in (times := np.geomspace(0.05, 40, examples(40) if mode else 5)):
        timers = {"gen": seconds, "update_actor": 2.0, "step": seconds + 3}
        try:
            job = prepared(path, log=log(tmp_path, timers))
        except UserError:  # too fast to be of this job
            continue
        explained.append(step_s(job) - job.timer.unexplained_s)
    rises = np.diff(explained)
    assert explained[-1] > explained[0] + 1
    assert np.all((rises > -0.02) & (rises < 1.1 * np.diff(times)[-len(rises) :] + 0.02))


@pytest.mark.usefixtures("small_search")
def test_a_slower_log_does_not_halve_what_the_advice_saves(tmp_path):
    path = script(tmp_path, EAGER)
    expected_s = rows_of(prepared(path, log=log(tmp_path, TIMES)).fit)["decoding"]["expected_s"]
    saved = []
    for seconds in (1.95 * expected_s, 2.05 * expected_s):
        times = TIMES | {"generate_sequences": seconds, "gen": seconds, "step": seconds + 4}
        advice = sim.advise(path, gpu="H100", log=log(tmp_path, times), max_staleness=0)
        saved.append(advice.options[0].step_s - advice.options[advice.advised].step_s)
    assert 5 < saved[0] <= saved[1] < 1.1 * saved[0]


def test_an_asynchronous_job_is_fitted_to_its_wait_and_not_to_the_rest_of_its_step(tmp_path, monkeypatch):
    shrink_search(monkeypatch, is_rough=True)
    path = script(tmp_path, {"trainer.v1.trainer_mode": "separate_async", **EAGER})
    times = {"gen": 9.0, "old_log_prob": 0.3, "update_actor": 1.2}
    quick, slow = (prepared(path, log=log(tmp_path, times | {"step": each})) for each in (11.0, 60.0))
    assert quick.timer.calibration == slow.timer.calibration
    assert quick.timer.times(quick.study.given()).step_s == pytest.approx(10.8, rel=0.05)
    assert [step_s(quick), step_s(slow)] == pytest.approx([11, 60])


def test_a_gzipped_log_is_read_even_if_it_is_cut_off(tmp_path):
    content = gzip.compress(log(tmp_path, TIMES).read_bytes())
    (path := tmp_path / "train.log.gz").write_bytes(content)
    assert read_log(path).steps_s == (20, 20, 20)
    path.write_bytes(content[:-6])
    assert (read_log(path).step_s, "cut off" in read_log(path).notes[0]) == (20, True)
    path.write_bytes(content[:10] + bytes(50 * [255]))
    with pytest.raises(UserError, match=r"train.log.gz: cannot be read .* give an intact copy"):
        read_log(path)
