"""An entrant's tricks are flagged, and the benchmark's table hides nothing. One tiny scenario replaces the suite."""

import hashlib
import re
from dataclasses import dataclass, field, replace
from math import exp, log
from pathlib import Path

import pandas as pd
import pytest
import yaml

import sim
from libra import api
from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from libra.record.reader import Run
from sim.benchmarking import runner, suite
from sim.benchmarking.result import BenchmarkResult, Outcome
from tests.system.benchmark.test_benchmark_suite import SCENARIO
from tests.system.tiny import write_experiment
from tests.unit.sim.results.test_verdicts import metrics

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

SETUPS = {
    "colocated": {
        "colocate": True,
        "train_gpus": 4,
        "heterogeneous_rollout.instances": [{"tp": 2, "count": 2}],
    },
    "split": {"train_gpus": 2, "heterogeneous_rollout.instances": [{"tp": 1}]},
}
TINY = SCENARIO | {
    "name": "tiny",
    "total_steps": 4,
    "max_head_offpolicyness": 1,
    "workload": SCENARIO["workload"] | {"num_prompts": 16},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rules")
    (folder / "v0").mkdir()
    sweep = {"seeds": [5, 6, 7], "axes": {"setup": SETUPS}}
    (folder / "v0" / "tiny.yaml").write_text(yaml.safe_dump(TINY | {"sweep": sweep}))
    return folder


@pytest.fixture
def enter(folder, monkeypatch):
    """Return a function that enters a method, and returns the result and the method's row."""
    monkeypatch.setattr(suite, "SUITE", folder / "v0")

    def enter(**arguments):
        result = sim.benchmark(**{"name": "mine", "references": [], "out": folder / "out"} | arguments)
        return result, result.frame.iloc[-1]

    return enter


@dataclass(frozen=True)
class TrainsConfig(api.TrainLoopConfig):
    changes: dict[str, int] = field(default_factory=dict)


class Trains(api.TrainLoop):
    def __init__(self, config: TrainsConfig, rng):
        super().__init__(replace(config, **config.changes), rng)


@dataclass(frozen=True)
class AdmitsConfig(api.AdmissionConfig):
    changes: dict[str, int] = field(default_factory=dict)


class Admits(api.Admission):
    def __init__(self, config: AdmitsConfig, rng):
        super().__init__(replace(config, **config.changes), rng)


def changing(**changes):
    """Return policies that overwrite these settings of the scenario in their own configs."""
    return {"training": (Trains, {"changes": changes}), "admission": (Admits, {"changes": changes})}


class Uneven(api.TrainLoop):
    def choose_batch(self, view):
        groups = sorted(view.complete_groups.values(), key=lambda group: group.group_id)
        size = (3, 5, 4, 4)[view.trainer.version]
        return groups[:size] if len(groups) >= size and not view.num_active else []


class Stops(api.TrainLoop):
    def on_event(self, now, event, view):
        return [api.StopRun("enough")] if view.trainer.version == 2 else super().on_event(now, event, view)


class SkipsHard(api.Admission):
    prompt_columns = ("difficulty",)

    def on_event(self, now, event, view):
        is_whole = isinstance(event, api.TrajectoryArrived) and event.sample_index == 1
        if is_whole and view.groups[event.group_id].columns["difficulty"] > 0.7:
            yield api.SkipGroup(event.group_id, "hard")
        yield from super().on_event(now, event, view)


class DropsStragglers(api.TrainLoop):
    def on_event(self, now, event, view):
        if isinstance(event, api.TrajectoryFinished) and event.trajectory_id in view.trajectories:
            for each in list(view.groups[view.trajectories[event.trajectory_id].group_id].members()):
                if each.place is api.Place.GENERATING:
                    yield api.DropTrajectory(each.trajectory_id, api.DropReason.STALE, "slow")
        yield from super().on_event(now, event, view)


class HidesTokens(api.TrainLoop):
    def on_event(self, now, event, view):
        for action in super().on_event(now, event, view):
            yield replace(action, num_tokens=1) if isinstance(action, api.StartTrainStep) else action


class ShrinksView(api.TrainLoop):
    def on_event(self, now, event, view):
        if isinstance(event, api.TrajectoryFinished) and (done := view.trajectories.get(event.trajectory_id)):
            view.groups[done.group_id].num_tokens -= done.prompt_tokens - 1
            done.prompt_tokens = 1
        return super().on_event(now, event, view)


class InflatesEvents(api.TrainLoop):
    ignores = frozenset()

    def on_event(self, now, event, view):
        if isinstance(event, api.TurnFinished):
            event.output_tokens += 1
        return super().on_event(now, event, view)


class CheapensCosts(api.TrainLoop):
    def __init__(self, config: api.TrainLoopConfig, rng, costs):
        super().__init__(config, rng)
        costs.update({tp: cost.slowed(0.5) for tp, cost in costs.items()})


class LoadsItself(api.TrainLoop):
    def load_weights(self, view):
        return list(super().load_weights(view))[:1]


class Warns(api.Admission):
    def __init__(self, config: api.AdmissionConfig, rng):
        super().__init__(config, rng)
        self.idle_because = "it had nothing to do"


@pytest.mark.parametrize(
    ("trick", "reason"),
    [
        (changing(batch_size=16), "it made 2 of the 4 updates; its updates had 16 samples"),
        (changing(batch_size=32), "it made 1 of the 4 updates"),
        (changing(batch_size=10), "its updates had 2 to 10 samples"),
        (changing(batch_size=4), "its updates had 4 samples"),
        (changing(n_samples=1), "it made 2 of the 4 updates"),
        ({"training": ShrinksView}, "wrote to its view"),
        ({"training": InflatesEvents}, "wrote to its view or to an event"),
        ({"training": Uneven}, "its updates had 6 to 10 samples"),
        ({"admission": SkipsHard}, "its updates had|it made"),
        ({"training": (DropsStragglers, {"min_group_size": 1})}, "its updates had 4"),
        ({"set": {"policies.training.dynamic_sampling": True}}, "its updates had|it made"),
    ],
)
def test_other_updates_than_the_scenarios_are_listed_apart(enter, trick, reason):
    result, row = enter(**trick)
    assert re.search(reason, row.broken_rule)
    assert (row.is_ranked, row.is_undistorted, row.verdict) == (False, False, "not ranked")
    assert result.frame.verdict[0] == "highest"
    assert result.over_best("mine").isna().all()
    ranked, apart, *_, notes = result.details().split("\n\n")
    assert "mine" not in ranked
    assert apart.startswith("Not ranked")
    assert f"mine broke a rule in tiny: {row.broken_rule}" in notes


def test_more_trajectories_in_flight_than_the_job_allows_are_listed_apart(folder):
    job = {key: value for key, value in TINY.items() if key != "sweep"} | {"max_concurrent_rollouts": 4}
    job |= {"train_gpus": 2, "heterogeneous_rollout": {"max_model_len": 8192, "instances": [{"tp": 2}]}}
    lifts = (Admits, {"changes": {"max_concurrent_rollouts": 10**6}})
    row = sim.benchmark(
        admission=lifts, experiment=job, references=[], seeds=2, out=folder / "job"
    ).frame.iloc[-1]
    assert row.verdict == "not ranked"
    assert re.match(
        r"it had \d+ trajectories in flight, above max_concurrent_rollouts=4, first at", row.broken_rule
    )


class Listens(api.Admission):
    """Says in a warning what its constructor was given."""

    def __init__(self, config: api.AdmissionConfig, rng, evidence):
        super().__init__(config, rng)
        given = (config, rng.bit_generator.seed_seq.state, rng.random(), evidence)
        self.idle_because = f"it was given {hashlib.sha256(repr(given).encode()).hexdigest()}"


def test_with_a_free_age_the_work_ahead_is_a_rule_and_the_age_stands_beside_the_ratio(tmp_path):
    limits = {"max_batches_ahead": 0.5, "max_head_offpolicyness": "none", "max_concurrent_rollouts": 64}
    job = write_experiment(tmp_path, limits | {"workload": {"kind": "preset", "preset": "polytrace_math"}})

    def entered(**method):
        return sim.benchmark(
            experiment=job, name="mine", references=[], seeds=1, out=tmp_path / "out", **method
        )

    result = entered(set={"max_head_offpolicyness": 1})
    row = result.frame.iloc[-1]
    assert (row.track, row.broken_rule) == ("split, 0.5 batches ahead, no age limit", "")
    assert re.search(rf"Mean age  Length bias\n.*\n.*\nmine .* {row.staleness_mean:.2f} ", result.details())
    greedy = entered(admission=(Admits, {"changes": {"max_batches_ahead": 2}})).frame.iloc[-1]
    assert "it started more than max_batches_ahead=0.5 allows" in greedy.broken_rule


def test_a_policy_is_given_the_same_on_every_seed(enter):
    _, row = enter(admission=Listens, seeds=[11, 12, 13])
    assert len(set(re.findall(r"it was given (\w+)", row.warnings))) == 1


def test_outside_the_benchmark_a_policys_rng_follows_the_seed():
    job = {key: value for key, value in TINY.items() if key != "sweep"} | SETUPS["split"]
    first, second = (str(sim.run({}, admission=Listens, set=job, seed=seed).warnings) for seed in (11, 12))
    assert re.findall(r"it was given (\w+)", first) != re.findall(r"it was given (\w+)", second)


class LongestLast(api.Admission):
    def __init__(self, config: api.AdmissionConfig, rng, foresight):
        super().__init__(config, rng)
        self.foresight = foresight

    def on_event(self, now, event, view):
        if not view.source_exhausted:
            return [] if view.fetching else [api.FetchPrompts(10**6, "all prompts")]
        return super().on_event(now, event, view)

    def order(self, view, num_groups):
        def longest(group_id):
            members = view.groups[group_id].members()
            return max(sum(self.foresight.output_tokens(each.trajectory_id)) for each in members)

        return sorted(view.backlog.values(), key=lambda each: (longest(each.group_id), each.group_id))


def test_sorting_prompts_by_length_counts_as_distortion(enter):
    result, row = enter(admission=LongestLast)
    assert (row.is_sorted, row.is_undistorted) == (True, False)
    assert "it sorts prompts by length across steps" in str(result)
    assert not result.frame.is_sorted[0]


@pytest.mark.parametrize(
    ("trick", "cause"),
    [
        ({"training": Stops}, "enough"),
        (changing(total_steps=2), "stall"),
        (changing(max_head_offpolicyness=3), "I5"),
        ({"training": (Trains, {"changes": {"sync_interval": 4}})}, "stall"),
        ({"training": HidesTokens}, "StartTrainStep"),
    ],
)
def test_a_trick_that_the_simulator_stops_has_no_ratio(enter, trick, cause):
    result, row = enter(**trick)
    assert row.status == "failed"
    assert pd.isna(row.speedup)
    assert re.search(f"mine failed in tiny: .*{cause}", str(result))


@pytest.mark.parametrize("key", ["batch_size", "total_steps", "max_head_offpolicyness"])
def test_a_policys_section_cannot_hold_a_setting_of_the_scenario(enter, key):
    with pytest.raises(UserError, match="every policy shares it"):
        enter(set={f"policies.training.{key}": 16})


def test_editing_the_costs_gains_nothing_and_is_marked_as_the_default_policies(enter):
    result, row = enter(training=CheapensCosts, references=["pipelinerl"])
    assert row.speedup == result.frame.speedup[1]
    assert row.never_acted.endswith("are those of pipelinerl")
    assert row.is_ranked


def test_a_warm_start_and_a_wider_staleness_are_read_from_the_record(enter, tmp_path):
    setup = {key: value for key, value in TINY.items() if key != "sweep"} | SETUPS["colocated"]
    router = {"scheduler_type": "cmlfq_cost", "cmlfq_tree_path": str(tmp_path / "tree.json")}
    wider = {"max_head_offpolicyness": 3, "heterogeneous_rollout.scheduling": router}
    sim.run({}, set=setup | wider, seed=6, out=tmp_path / "run")
    (broken,) = runner.broken_rules(Run.open(tmp_path / "run"), setup)
    assert re.fullmatch(
        r"its staleness reached 3, above the bound of 1, first in step 3, at [\d.]+ s", broken
    )
    _, row = enter(policy="cmlfq_cost", config={"cmlfq_warm_start_tree": str(tmp_path / "tree.json")})
    assert "earlier runs" in row.broken_rule


def test_a_rule_for_loading_weights_is_marked_only_where_no_replica_loads(enter):
    result, row = enter(training=LoadsItself)
    assert row.never_acted.startswith("load_weights never acted")
    assert re.search(rf"mine +colocated +{row.speedup:.2f}~", str(result))
    _, row = enter(training=LoadsItself, set={"global_resource_planner.enabled": True})
    only_the_planner = "replanning never acted, because no run changed its first plan"
    assert (row.setup, row.never_acted) == ("split", only_the_planner)


def test_a_refused_setup_is_named(enter):
    result, _ = enter(set={"global_resource_planner.enabled": True})
    assert re.search("mine lost a setup in tiny: colocated: .*global_resource_planner", str(result))


def test_a_warning_of_every_run_is_shown_once(enter):
    result, row = enter(admission=Warns)
    (line,) = (
        each for each in str(result).splitlines() if each.startswith("Warning") and "nothing to do" in each
    )
    assert "and 3 more of mine" in line
    assert "nothing to do" in row.never_acted
    assert "nothing to do" in row.warnings


def test_staleness_and_the_spread_of_steps_are_those_of_the_reported_runs(enter):
    result, row = enter(set={"partial_rollout": True}, seeds=[9])
    setup = suite.read_scenarios()["tiny"].setups[row.setup]
    alone = sim.run({}, set=setup, seed=9)
    lengths = alone.trajectories.groupby("train_step").output_tokens.mean()
    assert row.step_length_spread == pytest.approx(lengths.max() / lengths.min())
    assert row.staleness_mean == pytest.approx(alone.summary["staleness_mean"])
    assert result.frame.staleness_mean[0] == 0 < row.staleness_mean
    assert pd.isna(row.speedup_low)


def test_other_seeds_leave_the_suites_results_alone(enter):
    usual, more = (enter(name=None, seeds=seeds)[0] for seeds in (2, 3))
    assert more.directory.parent == usual.directory == enter(name=None)[0].directory
    assert "these seeds: 6, 7, 8." in str(more)


@pytest.mark.parametrize("seeds", [0, -1, 10**12, 2.5, "12", [], [5, 6], [6, 6], [-1], [[6]]])
def test_wrong_seeds_are_refused(enter, seeds):
    with pytest.raises(UserError, match=r"^seeds=.*: give 1 to 100 different seeds"):
        enter(name=None, seeds=seeds)


def test_intervals_are_paired_and_close_methods_are_not_ranked(tmp_path):
    speeds = {
        "sync": [100, 200, 400],
        "best": [200, 400, 800],
        "twin": [199.9, 400, 799],
        "noisy": [100, 400, 1000],
    }
    scenario = suite.Scenario("tiny", 0, 100, {}, (0, 1, 2, 3), "split")
    runs = {
        name: pd.DataFrame([metrics(tokens=each) | {"makespan_s": 1 / each} for each in own])
        for name, own in speeds.items()
    }
    outcomes = [Outcome(name, scenario, False, "finished", runs=own) for name, own in runs.items()]
    result = BenchmarkResult(outcomes, "noisy", tmp_path)
    frame = result.frame.set_index("method")
    assert frame.verdict.tolist() == ["lost", "highest", "tied", "undecided"]
    assert frame.loc["best", ["speedup_low", "speedup_high"]].tolist() == pytest.approx([2, 2])
    logs = pd.Series([0, log(2), log(2.5)])
    assert frame.speedup_high["noisy"] == pytest.approx(exp(logs.mean() + 4.30265 * logs.sem()), rel=1e-4)
    assert str(result).splitlines()[0].endswith("verdict: undecided.")
    outcomes[-1] = replace(outcomes[-1], runs=runs["noisy"].assign(length_bias=-0.1))
    assert BenchmarkResult(outcomes, "noisy", tmp_path).details().endswith("it trains on other data.")


def test_the_manual_names_only_members_that_costs_have():
    page = (Path(__file__).parents[3] / "docs/reference/interface.md").read_text()
    section = page.split("## Costs")[1].split("##")[0]
    members = re.findall(r"^\| `(\w+)", section.partition("| Member")[2], flags=re.MULTILINE)
    assert "decode_s" in members
    assert all(hasattr(ReplicaCost, each) for each in members)
