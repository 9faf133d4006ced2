"""Version 2 of the benchmark: tracks, shipped references, and the user's own job. Most tests use a tiny suite."""

import hashlib
import json
import re
import shutil
from pathlib import Path

import pandas as pd
import pytest
import yaml

import libra
import sim
from benchmarks.quality.suite import halved, shipped_outcomes
from libra import api
from libra.core.errors import UserError
from libra.workloads.preset import load_preset
from sim.benchmarking import shipped, suite
from sim.benchmarking.result import BenchmarkResult
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import EXAMPLES
from sim.cli.main import main
from sim.runner.provenance import provenance
from sim.sweeps.execute import LocalProcesses
from tests.support.examples import IS_SOAK
from tests.system.benchmark.test_benchmark_suite import SCENARIO

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

REPLICAS = "heterogeneous_rollout.instances"
TINY = SCENARIO | {
    "total_steps": 4,
    "max_concurrent_rollouts": 16,
    "heterogeneous_rollout": {"max_model_len": 8192, "scheduling": {"max_queue_length": 4096}},
    "workload": SCENARIO["workload"] | {"num_prompts": 8, "num_epochs": 2},
    "sweep": {"seeds": [5, 6, 7], "axes": {"setup": {"2xtp1": {REPLICAS: [{"tp": 1, "count": 2}]}}}},
    "train_gpus": 2,
}
REFERENCES = list(suite.references_for(suite.read_scenarios().values()))
SHIPPED = ["sync", "pipelinerl", "seer"]


def simulations(folder):
    return Simulations(folder, provenance(), LocalProcesses(1), fresh=False)


@pytest.fixture(scope="module")
def tiny_suite(tmp_path_factory):
    folder = tmp_path_factory.mktemp("suite") / "v2"
    folder.mkdir()
    for name, colocate, staleness in (("shared", True, 0), ("apart", False, 1)):
        scenario = TINY | {"name": name, "colocate": colocate, "max_head_offpolicyness": staleness}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(scenario))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(suite, "SUITE", folder)
        scenarios = list(suite.read_scenarios().values())
        for method in SHIPPED:
            sweep = suite.accepted_setups(method, suite.read_references()[method], scenarios)
            shipped.write(simulations(folder.parent).outcomes(method, sweep, scenarios))
    return folder


@pytest.fixture
def enter(tiny_suite, tmp_path, monkeypatch):
    """Return a function that runs the tiny suite in an empty folder."""
    monkeypatch.setattr(suite, "SUITE", tiny_suite)
    monkeypatch.chdir(tmp_path)
    return lambda *policy, **more: sim.benchmark(*policy, **{"references": SHIPPED} | more)


def simulated(kind):
    return sorted(path.parts[-4] for path in Path("runs/benchmark/v2", kind).rglob("manifest.json"))


class Reads(api.Admission):
    def __init__(self, config: api.AdmissionConfig, rng):
        super().__init__(config, rng)
        self.lengths = Path("lengths.txt").read_text()


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("code math search code_split math_split airline shell", "9dd1fa4dd775851b"),
        ("long_kv long_math drift large_moe", "632dc5dbb242f0fe"),
        ("math_balanced shell_mixed", "66abc70e32234f77"),
        ("shift", "1df7e079bece24d2"),
    ],
)
def test_version_2_is_fixed(names, expected):
    scenarios = [suite.read_scenarios()[name] for name in names.split()]
    for setup in (setup for each in scenarios for setup in each.setups.values()):
        # These were the defaults when version 2 was published.
        assert setup.pop("policies") == {"admission": {"beyond_last_step": True}}
        if setup["cost"]["profile"] == "libra":
            setup["cost"] = dict(setup["cost"])
            assert setup["cost"].pop("rollout") == {"sleeping_gib": 2}
        setup["workload"] = {
            key: each for key, each in setup["workload"].items() if (key, each) != ("num_epochs", 1)
        }
        planner = dict(setup.pop("global_resource_planner"))
        assert planner.pop("runtime_reconfigure_training") is True
        setup |= {"global_resource_planner": planner} if planner else {}
    content = json.dumps([[each.name, each.setups, each.seeds] for each in scenarios], sort_keys=True)
    digest = hashlib.sha256(content.encode()).hexdigest()[:16]
    assert digest == expected, "published results cite version 2; put changed scenarios into a new folder"


def test_the_scenarios_are_like_real_jobs():
    scenarios = suite.read_scenarios()
    frame = BenchmarkResult(shipped_outcomes(), "", Path()).frame
    assert len(frame) == len(scenarios) * len(REFERENCES)
    shares = frame.query("method == 'sync'").set_index("scenario").train_share
    as_published = set(shares.index[shares.between(0.23, 0.66)])
    assert as_published == {"airline", "code", "long_kv", "math", "search", "shift"}, (
        "restate docs/how-to/benchmark.md"
    )
    setups = [setup for each in scenarios.values() for setup in each.setups.values()]
    likeness = [load_preset(each["workload"]["preset"]).group_correlation for each in setups]
    assert min(likeness) < 0.1 < 0.8 < max(likeness)
    assert max(each[REPLICAS][0]["count"] for each in setups if not each.get("colocate")) >= 16
    for each in setups:
        workload = each["workload"]
        num_samples = workload["num_prompts"] * workload.get("num_epochs", 1) * each["n_samples"]
        assert num_samples == each["total_steps"] * each["batch_size"]
    # With an open layout, a method that needs a split loses the colocated setup.
    is_open = frame.track.str.startswith("open")
    assert not frame.cause[(frame.status == "finished") & ~is_open].any(), "a reference lost a setup"
    assert "failed" not in set(frame.status)


def test_c_mlfq_is_marked_where_it_never_acted_and_routes_by_tool_results_in_one_scenario():
    outcomes = {(each.method, each.scenario.name): each for each in shipped_outcomes()}
    assert outcomes["cmlfq", "math_split"].never_acted
    routing = outcomes["cmlfq_router", "shell_mixed"]
    assert (routing.status, routing.changes_setup, list(routing.never_acted)) == ("finished", False, [])


def test_a_planner_is_marked_where_it_changed_no_plan_and_swaps_in_one_scenario():
    frame = BenchmarkResult(shipped_outcomes(), "", Path()).frame.set_index(["method", "scenario"])
    assert "no run changed its first plan" in frame.loc[("swap", "drift"), "never_acted"]
    assert not frame.loc[("swap", "shift"), "never_acted"]
    scenario = suite.read_scenarios()["shift"]
    settings = {**scenario.setups["3xtp4-split"], **suite.references_for([scenario])["swap"]}
    run = sim.run({}, set=settings, seed=1)
    assert run.record.pools["train_gpus"].max() > settings["train_gpus"]


def test_a_reference_that_no_longer_repeats_is_simulated_again(enter, monkeypatch, capsys):
    expected, rows = enter().frame, json.loads(shipped.file().read_text())
    assert simulated("references") == ["sync"] * 2
    for key, row in rows.items():
        row["code_hash"] = "other code"
        if key.startswith("seer") and row["runs"]:
            row["runs"]["trained_tokens_per_s"] = [2 * each for each in row["runs"]["trained_tokens_per_s"]]
    monkeypatch.setattr(shipped, "file", lambda: Path("references.json"))
    shipped.file().write_text(json.dumps(rows))
    result = enter()
    assert "The shipped results of seer no longer repeat" in capsys.readouterr().err
    assert result.frame["speedup"].tolist() == pytest.approx(expected["speedup"].tolist(), nan_ok=True)
    assert simulated("references").count("pipelinerl") == 1


def test_the_rungs_that_the_manual_shows_as_c_mlfq_run_its_router():
    setups = yaml.safe_load((EXAMPLES / "libra_paper.yaml").read_text())["sweep"]["axes"]["setup"]
    routers = {
        name: each.get("heterogeneous_rollout.scheduling.scheduler_type") for name, each in setups.items()
    }
    assert {name: router for name, router in routers.items() if router} == {"cmlfq": "cmlfq", "full": "cmlfq"}
    page = (EXAMPLES.parent / "docs/studies/published_methods.md").read_text()
    assert "experiments/libra_paper.yaml" in page
    assert "ablation_ladder" not in page


def test_one_scenario_is_short_of_kv_cache_and_slower_on_half_of_its_gpus():
    setup = suite.read_scenarios()["code_split"].setups["2xtp4"]
    whole, half = (sim.run({}, set=each, seed=1, record="summary").summary for each in (setup, halved(setup)))
    assert whole["num_preemptions"] > 100
    assert half["trained_tokens_per_s"] < 0.9 * whole["trained_tokens_per_s"]


@pytest.mark.parametrize("number", range(len(REFERENCES)), ids=REFERENCES)
def test_a_shipped_run_of_each_reference_repeats(number, tmp_path):
    method = REFERENCES[number]
    own = [each for each in shipped_outcomes() if each.method == method and each.status == "finished"]
    if not IS_SOAK:  # A run of these takes up to half a minute.
        own = [each for each in own if each.scenario.name not in ("long_kv", "large_moe")]
    # The methods take the scenarios in turn. In soak, the baseline takes all.
    sample = own if IS_SOAK and method == suite.BASELINE else [own[number % len(own)]]
    assert not shipped.differences(simulations(tmp_path), sample, suite.read_scenarios()), (
        "the simulator's results have changed; run `python -m benchmarks.quality.suite write`, and restate "
        "docs/how-to/benchmark.md"
    )


def test_shipped_references_give_the_table_that_simulating_them_gives(enter):
    quick = enter("round_robin")
    assert simulated("references") == ["sync"] * 2
    assert "the shipped ones" in str(quick)
    slow = enter("round_robin", fresh=True)
    assert "seer" in simulated("references")
    pd.testing.assert_frame_equal(quick.frame, slow.frame)


@pytest.mark.parametrize("damage", ["other figures", "not json", "missing"])
def test_references_that_do_not_repeat_are_simulated_with_a_note(enter, monkeypatch, capsys, damage):
    expected, rows = enter().frame, json.loads(shipped.file().read_text())
    for row in rows.values():
        row["runs"] = {name: [each * 1.000001 for each in values] for name, values in row["runs"].items()}
    monkeypatch.setattr(shipped, "file", lambda: Path("references.json"))
    if damage != "missing":
        shipped.file().write_text(json.dumps(rows) if damage == "other figures" else "{")
    result = enter()
    assert "does not reproduce the shipped results in shared, apart" in capsys.readouterr().err
    assert "does not reproduce" in str(result)
    pd.testing.assert_frame_equal(result.frame, expected)


def test_a_reference_whose_settings_changed_is_not_taken_from_the_file(enter, monkeypatch):
    changed = suite.read_references() | {"pipelinerl": {"stream_training": True}}
    monkeypatch.setattr(suite, "read_references", lambda: changed)
    enter()
    assert set(simulated("references")) == {"sync", "pipelinerl"}


def test_each_placement_and_bound_is_ranked_apart(enter):
    result = enter(set={"stream_training": True}, name="mine")
    shared, apart, *_, notes = result.details().split("\n\n")
    assert shared.startswith("Colocated, staleness 0  shared  Mean")
    assert apart.startswith("Split, staleness 1  apart  Mean")
    assert "seer" in shared
    assert "seer" not in apart
    assert (
        "seer refused in apart: its staleness bound is 0, so it is ranked only in scenarios with that bound"
        in notes
    )
    assert [line.partition(": mine has")[0].lower() for line in str(result).splitlines()[:2]] == list(
        result.frame.track.unique()
    )
    assert "This is not the whole benchmark: it leaves out the references one_step," in notes


def test_all_methods_are_held_against_one_bound(enter):
    rows = (
        enter(set={"stream_training": True}, name="mine")
        .frame.query("scenario == 'apart'")
        .dropna(subset="speedup")
    )
    assert rows.bound_share.between(0.1, 1).all()
    assert (rows.bound_share / rows.speedup).tolist() == pytest.approx([rows.bound_share.iloc[0]] * 3)


def test_the_bound_is_the_same_whoever_enters(enter):
    alone, beside = enter().frame, enter(set={"stream_training": True}, name="mine").frame
    assert alone.bound_share.notna().any()
    pd.testing.assert_series_equal(beside.bound_share[: len(alone)], alone.bound_share)


def test_the_baseline_also_tries_the_searched_setups(enter, tiny_suite, tmp_path, monkeypatch):
    before = enter("round_robin", scenarios="apart").frame.set_index("method")
    monkeypatch.setattr(suite, "SUITE", shutil.copytree(tiny_suite, tmp_path / "other" / "v2"))
    searched = {"colocate": True, "train_gpus": 4, REPLICAS: [{"tp": 4}]}
    (suite.SUITE / suite.SYNC_SETUPS).write_text(json.dumps({"apart": {"1xtp4-colocated": searched}}))
    after = enter("round_robin", scenarios="apart").frame.set_index("method")
    assert after.setup[["sync", "round_robin"]].tolist() == ["1xtp4-colocated", "2xtp1"]
    assert after.speedup["round_robin"] < before.speedup["round_robin"]


def test_a_result_states_its_versions_and_a_call_that_repeats_it(enter):
    result = enter("round_robin", set={"stream_training": True}, scenarios="shared")
    assert f"Cite as: Libra {libra.__version__}, benchmark v2" in str(result)
    (call,) = re.findall("To repeat it: (.*)", str(result))
    pd.testing.assert_frame_equal(eval(call, {"sim": sim}).frame, result.frame)


def test_a_pair_whose_difference_vanishes_in_longer_runs_is_a_tie():
    outcomes = [each for each in shipped_outcomes() if each.scenario.name == "math"]
    plain = BenchmarkResult(outcomes, "", Path()).frame.set_index("method").verdict
    tie = ("math", *sorted(["sync", plain.index[plain == "highest"][0]]))
    tied = BenchmarkResult(outcomes, "", Path(), ties=[tie]).frame.set_index("method").verdict
    assert (plain["sync"], tied["sync"]) == ("lost", "tied")


def test_a_method_may_set_its_layout_only_where_that_is_open():
    layout = {"colocate": False, "train_gpus": 8, REPLICAS: [{"tp": 4, "count": 2}]}
    sweep = suite.sweep_of("mine", layout, suite.read_scenarios().values())
    assert "drift" not in sweep.refused
    assert sweep.refused["math"] == "it runs only in the scenarios with an open layout"
    with pytest.raises(UserError, match="exceed its 16"):
        suite.sweep_of("mine", layout | {"train_gpus": 16}, [suite.read_scenarios()["drift"]])


def test_a_router_keeps_the_scenarios_limit_on_requests(enter):
    sweep = suite.sweep_of(
        "mine",
        {"heterogeneous_rollout.scheduling": {"scheduler_type": "round_robin"}},
        suite.read_scenarios().values(),
    )
    assert {each.policies["routing"].config.max_queue_length for each in sweep.resolved} == {4096}


def test_drawing_stragglers_again_is_distortion(enter):
    result = enter(admission="libra.methods.rollpacker:RollPacker", scenarios="shared")
    row = result.frame.iloc[-1]
    assert row.untrained > 0.1
    assert (row.is_ranked, row.is_undistorted, row.verdict) == (True, False, "")
    assert str(result).splitlines()[0].endswith("it trains on other data.")


def test_a_method_that_plans_its_own_setup_is_compared_with_nobody(enter):
    planner = {"enabled": True, "initial_allocation_strategy": "grp"}
    result = enter(set={"global_resource_planner": planner}, name="mine", scenarios="apart")
    assert result.frame.verdict.iloc[-1] == ""
    assert "highest" in result.frame.verdict.tolist()
    assert "mine (own setup)" in result.details()
    assert str(result).splitlines()[0].endswith("on a setup of its own.")


def test_reading_a_file_is_a_caveat(enter):
    Path("lengths.txt").write_text("1 2 3")
    result = enter(admission=Reads, scenarios="shared")
    assert "read lengths.txt" in result.frame.caveats.iloc[-1]
    assert str(result).splitlines()[0].endswith("with a caveat.")


def test_sorting_an_epoch_by_length_is_a_caveat():
    caveats = BenchmarkResult(shipped_outcomes(), "", Path()).frame.set_index(["scenario", "method"]).caveats
    assert "sorts prompts by length" in caveats["code", "pace"]
    assert not caveats["code", "built_in"]


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [
        (prompt, 100, 20 + (37 * prompt + 211 * sample) % 900) for prompt in range(24) for sample in range(2)
    ]
    pd.DataFrame(rows, columns=["prompt_id", "prompt_tokens", "output_tokens"]).to_csv(
        "mine.csv", index=False
    )
    job = {key: SCENARIO[key] for key in ("hardware_config", "model_arch_config", "cluster", "batch_size")}
    return job | {"workload": "mine.csv", "total_steps": 3}


def test_one_call_ranks_methods_on_the_users_table(table):
    result = sim.benchmark("round_robin", experiment=table, references=["april", "pace"], seeds=2)
    frame = result.frame.set_index(["method", "scenario"])
    assert list(result.frame.track.unique()) == ["colocated, staleness 0", "split, staleness 0"]
    assert set(frame.status["april"]) == {"refused"}
    assert frame.drop("april", level="method").is_undistorted.all()
    assert (frame.speedup_low < frame.speedup_high)["pace"].all(), "each seed draws its own groups"


def test_a_job_keeps_its_replicas_but_not_its_method(table, capsys):
    own = {"train_gpus": 2, "heterogeneous_rollout": {"instances": [{"tp": 2}]}, "stream_training": True}
    Path("jobs").mkdir()
    Path("jobs/job.yaml").write_text(yaml.safe_dump(table | own | {"workload": "../mine.csv"}))
    assert main(["benchmark", "--experiment", "jobs/job.yaml", "--reference", "built_in", "--jobs", "1"]) == 0
    assert "each method has its own stream_training" in capsys.readouterr().err
    frame = pd.read_csv("runs/benchmark/job-job/benchmark.csv")
    assert frame[["scenario", "setup"]].values.tolist() == [["split", "given"]] * 2
    assert frame.speedup[1] != 1, "only built_in streams"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"suite": 2}, "suite=2: there is only the suite v2"),
        ({"suite": "v2", "experiment": "reasoning"}, "takes the place of the suite"),
        ({"experiment": "missing.yaml"}, "missing.yaml"),
    ],
)
def test_a_wrong_suite_or_job_is_refused_before_anything_is_written(tmp_path, arguments, message):
    with pytest.raises(UserError, match=message):
        sim.benchmark(out=tmp_path / "out", **arguments)
    assert not (tmp_path / "out").exists()


def test_a_result_explains_an_entry_against_a_shipped_reference(enter):
    result = enter("round_robin")
    titles = [ax.get_title(loc="left") for ax in result.plot_steps(scenario="shared", against="seer").axes]
    assert titles == ["seer on 2xtp1", "round_robin on 2xtp1"]
    page = result.report().read_text()
    assert "Steps in shared" in page
    assert "Steps in apart" in page
    with pytest.raises(UserError, match="seer: has no run in apart, where it is refused"):
        result.plot_steps("seer", "apart")
