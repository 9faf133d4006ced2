"""A gain is shown with what it costs the training, and a setting that never acted says so."""

import json
from dataclasses import dataclass

import pandas as pd
import pytest

import sim
from libra.api import Admission, AdmissionConfig, SkipGroup
from libra.core.errors import UserError
from libra.record.frames import frame_columns
from libra.record.summary.metrics import SummaryBuilder
from libra.record.summary.text import describe_data
from libra.record.timeline import FIRST_REPLICA_PID

LENGTHS = [[3000] * 4 if prompt % 7 == 3 else [150, 140, 160, 150] for prompt in range(200)]
SHUFFLED = {"workload.order": "shuffle"}
NO_RANGE = {"sweep.cost_range": "never"}
RACE = {"kind": "over_provision", "surplus": "drop", "over_provision_factor": 1.5}


@pytest.fixture(scope="module")
def experiment(tmp_path_factory):
    """A synchronous job in which every seventh prompt is twenty times as long."""
    path = tmp_path_factory.mktemp("trace") / "t.csv"
    rows = [f"{p}-{n},0,200,{each},{p}\n" for p, group in enumerate(LENGTHS) for n, each in enumerate(group)]
    path.write_text("trajectory_id,turn,prompt_tokens,output_tokens,prompt_id\n" + "".join(rows))
    return {
        "name": "data",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-8B",
        "train_gpus": 4,
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "cost": {"profile": "generic"},
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}], "max_model_len": 40_960},
        "batch_size": 16,
        "n_samples": 4,
        "total_steps": 7,
        "max_head_offpolicyness": 0,
        "max_concurrent_rollouts": 64,
        "workload": {"kind": "turns", "path": str(path), "order": "file"},
    }


@pytest.fixture(scope="module")
def race(experiment, tmp_path_factory):
    arms = {"all": "concurrency_and_staleness", "first": RACE}
    out = tmp_path_factory.mktemp("race") / "sweep"
    return sim.sweep(experiment, admissions=arms, seeds=2, metric="makespan_s", out=out)


@pytest.fixture(scope="module")
def shuffled_race(experiment):
    """The race on seeds that differ, which a verdict needs."""
    arms = {"all": "concurrency_and_staleness", "first": RACE}
    return sim.sweep(experiment, admissions=arms, seeds=4, metric="makespan_s", set=SHUFFLED | NO_RANGE)


def offered_by_the_file(run):
    """The oracle: the file's own lengths, up to the last prompt that left the backlog."""
    touched = run.trajectories.query("place != 'backlog'").source_id.astype(str)
    last = max(int(name.split("-")[0]) for name in touched)
    return pd.Series([length for group in LENGTHS[: last + 1] for length in group]), last + 1


def test_a_run_reports_its_trained_lengths_against_the_workloads(race):
    run = race.run({"admission": "first"})
    offered, num_prompts = offered_by_the_file(run)
    assert run.summary.trained_length_mean == 150
    assert run.summary.offered_length_mean == pytest.approx(offered.mean())
    assert run.summary.offered_length_p95 == 3000
    assert run.summary.length_bias == pytest.approx(150 / offered.mean() - 1)
    assert run.summary.num_untrained_prompts == num_prompts - 7 * 4
    assert 0 < run.summary.num_discarded_prompts <= run.summary.num_untrained_prompts
    assert "shorter than" in run.table()
    plain = race.run({"admission": "all"}).summary
    assert (plain.length_bias, plain.num_untrained_prompts, plain.num_unknown_lengths) == (0, 0, 0)


def test_equal_batches_get_a_verdict_on_time_that_names_the_other_data(race, shuffled_race):
    (row,) = race.differences()
    shorter = 1 - 150 / pd.Series(sum(LENGTHS[:28], [])).mean()  # noqa: RUF017
    said = f"{100 * shorter:.0f} % shorter"
    assert shuffled_race.differences()[0].verdict == "better, other data"
    assert said in row.data_difference
    assert race.comparison()["trained length [%]"].item() == pytest.approx(-100 * shorter)
    assert "better, other data" in str(shuffled_race)
    assert said in " ".join(race.table().split())
    assert any(said in line for line in race.warnings)
    assert any(
        f"length -{100 * shorter:.0f} %" in text.get_text() for text in race.plot_differences().axes[0].texts
    )


@pytest.mark.renders
def test_the_report_shows_both_arms_with_their_data_stragglers_and_decisions(shuffled_race):
    race = shuffled_race
    page = race.report(race.directory).read_text()
    assert "better, other data" in page
    assert 'class="better"' not in page
    assert "Training data of first" in page
    assert "OverProvision" in page
    assert "the step has its groups" in page
    assert "3,000 tokens" in (race.directory / "figures/steps.svg").read_text()
    for name, arm in (("timeline.json", "all"), ("timeline_arm.json", "first")):
        entries = json.loads((race.directory / name).read_text())["traceEvents"]
        polls = race.run({"admission": arm}).record.events.query("type == 'MetricsSampled'")
        shown = [e for e in entries if e["name"] == "KV cache in use" and e["pid"] == FIRST_REPLICA_PID]
        assert [e["args"]["percent"] for e in shown] == [
            round(100 * each[0], 2) for each in polls.kv_used_fraction
        ]
        assert shown


def test_a_steps_straggler_is_its_long_sample(race):
    longest = [max(max(group) for group in LENGTHS[4 * step : 4 * step + 4]) for step in range(7)]
    assert race.run({"admission": "all"}).stragglers.output_tokens.tolist() == longest
    titles = [ax.get_title(loc="left") for ax in race.plot_steps().axes]
    assert titles == ["admission=all, seed=0", "admission=first, seed=0"]


def test_dropping_stale_groups_is_not_plainly_better(experiment):
    axes = {"stale": {"wait": {}, "drop": {"policies.training.on_stale": "drop"}}}
    job = experiment | {"max_head_offpolicyness": 2, "total_steps": 25, "sweep": {"axes": axes}}
    sweep = sim.sweep(job, seeds=4, set=SHUFFLED, record="summary")
    (row,) = sweep.differences("makespan_s")
    assert row.verdict == "better, other data"
    assert "shorter" in row.data_difference


@dataclass(frozen=True)
class SkippingConfig(AdmissionConfig):
    pass


class Skipping(Admission):
    """Leaves out every other run of seven prompts, which changes no mean length."""

    def __init__(self, config: SkippingConfig, rng):
        super().__init__(config, rng)

    def on_event(self, now, event, view):
        if type(event).__name__ == "PromptsFetched":
            yield from [SkipGroup(group, "odd") for group in view.groups if group // 7 % 2]
        yield from super().on_event(now, event, view)


def test_skipped_prompts_are_other_data_even_at_equal_lengths(experiment):
    sweep = sim.sweep(experiment, admissions=[None, Skipping], seeds=2)
    (row,) = sweep.differences()
    assert "the baseline's, and it discards" in row.data_difference
    assert abs(sweep.comparison()["trained length [%]"].item()) < 1.5  # half of what counts as other data


def test_without_the_workloads_lengths_the_offered_mean_is_a_stated_bound(race):
    """A real run's table has no `offered_tokens`."""
    run = race.run({"admission": "first"})
    builder = SummaryBuilder()
    builder.add_trajectories(frame_columns("trajectories", run.trajectories.assign(offered_tokens=-1)))
    builder.add_whole(
        {n: frame_columns(n, getattr(run.record, n)) for n in ("train_steps", "replicas", "plans", "pools")}
    )
    real = builder.result(run.record.end_s)
    assert real["num_unknown_lengths"] > 0
    assert real["offered_length_mean"] < run.summary.offered_length_mean
    assert f"at least {real['offered_length_mean']:,.0f} (a bound" in describe_data([real])


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"policies.admission.kind": "tail_batching"}, "tail_batching"),
        ({"policies.admission.kind": "kv_aware"}, "kv_aware"),
        ({"policies.training.on_stale": "drop"}, "on_stale: drop"),
        ({"heterogeneous_rollout.engine.kv_transfer": "copy"}, "kv_transfer: copy"),
    ],
)
def test_what_never_acted_says_so(experiment, settings, named):
    run, plain = sim.run(experiment, set=settings), sim.run(experiment)
    assert run.summary.makespan_s == plain.summary.makespan_s
    assert [line for line in run.warnings if f"{named} never acted, because" in line]
    assert not [line for line in plain.warnings if "never acted" in line]


def test_tail_batching_acts_in_a_second_epoch(experiment):
    workload = {
        "kind": "preset",
        "preset": "dapo_math",
        "num_prompts": 16,
        "num_epochs": 3,
        "length_scale": 0.1,
    }
    run = sim.run(
        experiment | {"workload": workload, "total_steps": 10},
        admission=("tail_batching", {"prefetch_trajectories": 16}),
    )
    assert not [line for line in run.warnings if "never acted" in line]


def test_a_sweep_names_any_arm_that_changed_nothing(experiment):
    sweep = sim.sweep(experiment | {"sweep": {"axes": {"max_concurrent_rollouts": [64, 99, 8]}}}, seeds=2)
    idle = [line.split()[0] for line in sweep.warnings if "never acted" in line]
    assert idle == ["max_concurrent_rollouts=99"]


def test_search_picks_a_setup_that_distorts_the_data_only_if_asked(experiment, tmp_path, capsys):
    """Four groups in flight cannot become too stale. With more, the long ones do, and are dropped."""
    job = experiment | {"max_head_offpolicyness": 2, "max_concurrent_rollouts": 4, "total_steps": 12}
    job |= {"policies": {"training": {"on_stale": "drop"}}}
    options = {"candidates": 4, "seeds": 3, "static": True, "keep": ["colocate"], "out": tmp_path}
    options |= {"set": SHUFFLED, "choices": False}
    asked = sim.search(job, allow_other_data=True, **options)
    assert asked.confirmation["verdict"] == "better, other data"
    assert "shorter" in asked.confirmation["data_difference"]
    with pytest.raises(UserError, match=r"shorter than the baseline's.*allow_other_data=True accepts that"):
        sim.search(job, **options)
    assert "left out: " in capsys.readouterr().err
    limited = sim.search(job, **options | {"keep": ["concurrency"], "fresh": True, "seeds": 1})
    assert limited.confirmation.get("data_difference") is None
