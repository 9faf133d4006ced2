"""The work ahead and the age limit as two settings, in simulations, plans, searches and the executor."""

import warnings
from dataclasses import dataclass

import numpy as np
import pandas as pd
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import sim
from benchmarks.asynchrony import plans
from libra.api import Admission
from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import UserError
from sim.validation.replay import replay
from tests.support.examples import examples
from tests.support.fake_run import run_fake

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

AHEAD, AGE, RULE = "max_batches_ahead", "max_head_offpolicyness", "policies.training.on_stale"
UNSHRUNK = (Phase.explicit, Phase.generate)
GROUPS, SAMPLES = 4, 2
JOB = {
    "name": "tail",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-1.7B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 2},
    "train_gpus": 1,
    "trainer": {"logits_chunk_tokens": 4096},
    "total_steps": 12,
    "batch_size": GROUPS * SAMPLES,
    "n_samples": SAMPLES,
    "max_concurrent_rollouts": 64,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"instances": [{"tp": 1}], "max_model_len": 40_960},
    "workload": {"kind": "preset", "preset": "polytrace_math", "num_prompts": 256, "tail_weight": 2.0},
    "policies": {"admission": {"beyond_last_step": True}},  # as in the middle of a long run
    "sim": {"metrics_period_s": 0},
}
COLOCATED = {"colocate": True, "train_gpus": 2, "heterogeneous_rollout.instances": [{"tp": 1, "count": 2}]}


def run(settings, **arguments):
    return sim.run(JOB, set=settings, **arguments)


def most_groups_ahead(result):
    """Count from the actions how many groups had started beyond those of the steps that the weights allow."""
    groups = dict(result.trajectories[["trajectory_id", "group_id"]].to_numpy())
    held, version, most = set(), 0, 0
    for step in result.record.steps():
        if isinstance(step.event, ev.WeightsPublished):
            version = step.event.version
        for action in step.actions:
            if isinstance(action, act.StartTrajectory):
                held.add(groups[action.trajectory_id])
            elif isinstance(action, act.DropTrajectory):
                held.discard(groups[action.trajectory_id])
        most = max(most, len(held) - (version + 1) * GROUPS)
    return most


def test_the_work_ahead_defaults_to_the_age_limit():
    pd.testing.assert_frame_equal(run({AGE: 2}).record.actions, run({AGE: 2, AHEAD: 2}).record.actions)


@pytest.mark.parametrize(("ahead", "groups"), [(0, 0), (0.25, 1), (0.6, 2), (1.5, 6)])
def test_a_fraction_starts_whole_groups_ahead(ahead, groups):
    assert most_groups_ahead(run({AHEAD: ahead, AGE: None})) == groups


def test_without_an_age_limit_the_trainer_passes_stragglers_over_without_a_bias():
    bound, free = run({AGE: 1}), run({AHEAD: 1, AGE: "none"})
    assert bound.summary["staleness_max"] == 1 < free.summary["staleness_max"]
    assert free.summary["makespan_s"] < 0.85 * bound.summary["makespan_s"]
    assert "1 batch ahead, no staleness bound" in free.job_summary
    assert free.summary["trained_length_mean"] < free.summary["offered_length_mean"]
    assert free.summary["length_bias"] == 0
    assert not [line for line in free.warnings if "shorter than the workload's" in line]


def test_a_group_that_is_too_old_is_aborted_or_dropped_once_it_has_finished():
    for rule, have_finished in (("drop", False), ("drop_finished", True)):
        result = run({AHEAD: 1, AGE: 1, RULE: rule})
        dropped = result.trajectories.query("drop_reason == 'stale'")
        assert len(dropped)
        assert dropped["finished_s"].notna().all() == have_finished
        assert any(
            "shorter than the workload's, because long ones were dropped" in each for each in result.warnings
        )


@settings(max_examples=examples(160), phases=UNSHRUNK)
@given(
    ahead=st.sampled_from([0, 0.3, 1, 1.5, 3]),
    age=st.sampled_from([1, 2, 3, None]),
    rule=st.sampled_from(["wait", "drop", "drop_finished"]),
    more=st.sampled_from(
        [
            {},
            COLOCATED,
            {"stream_training": True},
            COLOCATED | {"stream_training": True},
            {"partial_rollout": False},
            {"sync_interval": 2},
            {"max_concurrent_rollouts": 6},
            {"policies.admission.kind": "tail_batching"},
        ]
    ),
    seed=st.integers(0, 99),
)
def test_every_pair_of_limits_holds_finishes_and_replays_or_is_refused(ahead, age, rule, more, seed):
    chosen = {AHEAD: ahead, AGE: age, RULE: rule, "total_steps": 6} | more
    if (rule == "wait" and ahead > (age or ahead)) or ahead < more.get("sync_interval", 1) - 1:
        with pytest.raises(UserError, match=f"{AHEAD}: {ahead:g} "):
            run(chosen)
        return
    result = run(chosen, seed=seed)
    assert result.train_steps["num_trajectories"].tolist() == [GROUPS * SAMPLES] * 6
    assert result.summary["staleness_max"] <= (age or 6)
    assert most_groups_ahead(result) <= ahead * GROUPS
    assert replay(result.directory).difference == ""


@pytest.mark.parametrize(
    ("chosen", "said"),
    [
        ({AHEAD: 2.5, AGE: 2}, rf"{AHEAD}: 2.5 is more than {AGE} \(2\).*raise {AGE} to 3 or none"),
        ({AGE: "none"}, f"{AGE}: none would let any amount of work start ahead; set {AHEAD} too"),
        ({AGE: "None"}, f"{AGE}: none would let any amount"),
        ({AHEAD: -1}, f"{AHEAD}: must lie between 0 and"),
        ({AHEAD: "much"}, f"{AHEAD}: .*number"),
        ({"steps_ahead": 1}, f"steps_ahead.*{AHEAD}"),
    ],
)
def test_wrong_limits_are_refused_in_one_line(chosen, said):
    with pytest.raises(UserError, match=said):
        sim.check(JOB, set=chosen)


def test_a_fraction_of_less_than_a_group_is_refused_with_advice_that_works():
    with pytest.raises(UserError, match=rf"{AHEAD}: 0\.1 is less than one .* or to 0\.25 or more"):
        sim.check(JOB, set={AHEAD: 0.1})
    assert not sim.check(JOB, set={AHEAD: 0.25}).warnings


@dataclass(frozen=True)
class ReleasedConfig:
    prefetch_trajectories: int = 64
    beyond_last_step: bool = True
    training: bool = True
    batch_size: int = 32
    n_samples: int = 4
    max_concurrent_rollouts: int = 64
    max_head_offpolicyness: int = 4
    partial_rollout: bool = True


class Released(Admission):
    def __init__(self, config: ReleasedConfig, rng):
        assert type(config.max_head_offpolicyness) is int
        super().__init__(config, rng)


def test_an_admission_policy_that_knows_one_limit_gets_the_work_ahead():
    assert most_groups_ahead(run({AHEAD: 1, AGE: None}, admission=Released)) == GROUPS
    with pytest.raises(UserError, match="would round it up to 1"):
        run({AHEAD: 0.5, AGE: None}, admission=Released)


def test_a_job_from_a_table_gets_an_age_limit_and_a_concurrency_that_suit_its_work_ahead():
    table = pd.DataFrame({"prompt_id": np.arange(512) // 4, "prompt_tokens": 50, "output_tokens": 100})
    job = {
        "hardware_config": "A800",
        "model_arch_config": "Qwen3-1.7B",
        "cluster": {"gpus_per_node": 2},
        "workload": table,
        "batch_size": 16,
    }
    values = sim.check(job, set={AHEAD: 1.5}).values["value"]
    assert (values[AGE], values["max_concurrent_rollouts"]) == (2, 40)
    assert sim.check(job, set={AHEAD: 1.5, AGE: None}).values["value"][AGE] == 1_000_000


def test_the_executor_keeps_both_limits_resumes_and_replays(tmp_path):
    limits = (f"{AHEAD}=0.5", f"{AGE}=none")
    run_fake(tmp_path, *limits)
    resumed = run_fake(tmp_path, *limits, "total_steps=6")
    assert [step["version"] for step in resumed.steps] == [1, 2, 3, 4, 5, 6]
    assert len(set(resumed.prompts)) == 12
    assert 0 < max(step["staleness_mean"] for step in resumed.steps) <= 1
    assert replay(resumed.outcome.attempt).difference == ""
    with pytest.raises(UserError, match=f"{AHEAD} was 0.5, is 1"):
        run_fake(tmp_path, f"{AHEAD}=1", f"{AGE}=none", "total_steps=7")


@pytest.mark.parametrize("placement", [{}, COLOCATED], ids=["split", "colocated"])
def test_the_plan_predicts_the_gain_of_a_free_age(placement):
    larger = placement | {"batch_size": 32, "workload.num_prompts": 1024}
    found = [plans.with_limits(JOB, larger, 1, age) for age in (1, None)]
    (bound_s, free_s) = (plans.predicted_s(JOB, each) for each in found)
    assert free_s < 0.85 * bound_s
    assert free_s == pytest.approx(plans.simulated_s(JOB, found[1]), rel=0.15)


@pytest.mark.usefixtures("unexplained")
def test_a_search_keeps_both_limits(tmp_path):
    limits = {AHEAD: 0.5, AGE: None, "total_steps": 4}
    found = sim.search(JOB, set=limits, out=tmp_path, candidates=2, seeds=1, choices=False, static=True)
    values = sim.check(found.job).values["value"]
    assert (values[AHEAD], values[AGE]) == (0.5, 1_000_000)


def test_one_call_shows_the_trade_off_as_single_runs_give_it():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        result = sim.sweep_staleness(JOB, ahead=[0, 1, 2], ages=[1, None], steps=12, seeds=[0], set={AGE: 3})
    frame = result.frame
    assert frame[[AHEAD, AGE]].to_numpy().tolist() == [[0, 0], [1, 1], [1, np.inf], [2, np.inf]]
    single, row = run({AHEAD: 1, AGE: None}), frame.loc["1 batch ahead, no age limit"]
    for name in ("trained_tokens_per_s", "staleness_mean", "staleness_max", "length_bias"):
        assert row[name] == pytest.approx(single.summary[name])
    trained = set(single.trajectories.query("place == 'trained'")["group_id"])
    assert set(range(12 * GROUPS)) - trained, "some early prompts are still in flight"
    assert row["untrained"] == 0
    assert f"{row['trained_tokens_per_s']:,.0f}" in str(result)
    assert [each.get_xlabel().split()[0] for each in result.plot().axes] == ["Mean", "Oldest"]


class FailsOnPolicy(Released):
    def on_event(self, now, event, view):
        if self._config.max_head_offpolicyness == 0:
            raise RuntimeError("no lag")
        return super().on_event(now, event, view)


@pytest.mark.parametrize(
    ("chosen", "said"),
    [
        ({"policies.admission.kind": f"{__name__}:FailsOnPolicy"}, "RuntimeError: no lag"),
        ({"sim.max_sim_s": 45}, "sim.max_sim_s"),
    ],
)
def test_a_row_that_failed_or_was_cut_off_has_no_figures_and_the_others_stay(chosen, said):
    with pytest.warns(UserWarning, match=said):
        result = sim.sweep_staleness(JOB, ahead=[0, 1], ages=[None], steps=6, seeds=[0], set=chosen)
    assert result.frame["trained_tokens_per_s"].isna().tolist() == [True, False]
    first, second = str(result).splitlines()[2:4]
    assert "unfinished" in first
    assert "nan" not in second


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"ahead": [-1]}, "ahead=.*give numbers of batches"),
        ({"ages": [0.5]}, "ages=.*give whole numbers of steps or None"),
        ({"ahead": [3], "ages": [1]}, "ahead=.*no value is both within a staleness bound"),
        (
            {"set": {"workload.num_prompts": 20, "workload.num_epochs": 1}},
            "20, but 12 steps train on 48",
        ),
        ({"set": {"train_gpus": 0}}, "train_gpus: 0, so no sample has an age"),
    ],
)
def test_the_call_refuses_what_it_cannot_sweep(arguments, said):
    with pytest.raises(UserError, match=said):
        sim.sweep_staleness(JOB, **arguments)
