"""`sim.benchmark` and `libra benchmark`, on two tiny scenarios in place of the suite."""

from pathlib import Path

import pandas as pd
import pytest
import yaml

import sim
from benchmarks.accuracy.ranking import compare, paired_ratios, schedule
from libra.core.errors import UserError
from sim.benchmarking import running, suite
from sim.cli.main import main
from sim.runner.provenance import Provenance

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

SCENARIO = {
    "hardware_config": "H200",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "total_steps": 3,
    "batch_size": 8,
    "n_samples": 2,
    "cost": {"profile": "generic"},
    "max_concurrent_rollouts": 64,
    "heterogeneous_rollout": {"max_model_len": 8192, "scheduling": {"max_queue_length": 100}},
    "workload": {
        "kind": "preset",
        "preset": "single_turn",
        "num_prompts": 12,
        "num_epochs": 1,
        "max_new_tokens": 6000,
    },
    "sweep": {
        "seeds": [5, 6],
        "axes": {
            "setup": {
                "slow": {"train_gpus": 2, "heterogeneous_rollout.instances": [{"tp": 1}]},
                "fast": {"train_gpus": 2, "heterogeneous_rollout.instances": [{"tp": 2}]},
            }
        },
    },
}
POLICIES = """
from libra import api

class Mine(api.Admission):
    def on_event(self, now, event, view):
        return super().on_event(now, event, view)

class Stalls(api.Admission):
    def __init__(self, config: api.AdmissionConfig, rng):
        super().__init__(config, rng)
        self.is_stale = config.max_head_offpolicyness > 0

    def on_event(self, now, event, view):
        actions = super().on_event(now, event, view)
        return [each for each in actions if not (self.is_stale and isinstance(each, api.StartTrajectory))]

class Skips(api.Admission):
    def on_event(self, now, event, view):
        if isinstance(event, api.TrajectoryArrived) and event.trajectory_id == 3:
            return [api.SkipGroup(event.group_id, "a test")]
        return super().on_event(now, event, view)
"""


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    (tmp_path / "v0").mkdir()
    for name, staleness in (("fresh", 0), ("stale", 1)):
        scenario = SCENARIO | {"name": name, "max_head_offpolicyness": staleness}
        (tmp_path / "v0" / f"{name}.yaml").write_text(yaml.safe_dump(scenario, sort_keys=False))
    (tmp_path / "entrant.py").write_text(POLICIES)
    monkeypatch.setattr(suite, "SUITE", tmp_path / "v0")
    monkeypatch.chdir(tmp_path)


def written(kind):
    return {path: path.stat().st_mtime_ns for path in Path("runs/benchmark/v0", kind).rglob("manifest.json")}


def test_the_default_is_the_suite_to_cite_and_version_1_is_refused(capsys):
    with pytest.raises(UserError, match=r"no such scenario.*math_split"):
        sim.benchmark("round_robin", scenarios=["math_splits"])
    assert main(["benchmark", "--suite", "v1"]) == 2
    assert capsys.readouterr().err == "error: --suite v1: there is only the suite v2; leave it out\n"


def test_a_method_is_tuned_on_one_seed_and_reported_on_the_others(tiny):
    result = sim.benchmark(admission="entrant.py:Mine", references=["one_step"])
    frame = result.frame.set_index(["method", "scenario"])
    alone = {k: v for k, v in SCENARIO.items() if k != "sweep"} | {"name": "alone"}
    setup = SCENARIO["sweep"]["axes"]["setup"]["fast"]
    fresh, stale = (
        sim.run(alone, set=setup | {"max_head_offpolicyness": bound}, seed=6).summary["trained_tokens_per_s"]
        for bound in (0, 1)
    )
    assert frame.loc[("Mine", "stale"), "setup"] == "fast"
    assert frame.loc[("Mine", "stale"), "speedup"] == pytest.approx(stale / fresh)
    assert frame.loc[("Mine", "fresh"), "speedup"] == pytest.approx(1)
    assert frame.loc[("one_step", "fresh"), "status"] == "refused"
    assert (frame.query("status == 'finished'").distortion == 0).all()
    # In one scenario, it also ran with one_step's switches. Its control ran in both.
    assert len(written("entries")) == (2 + 1 + 2) * 3
    best = max(1, frame.loc[("one_step", "stale"), "speedup"])
    assert result.over_best("Mine").tolist() == pytest.approx([1, stale / fresh / best])
    assert len(result.plot().axes) == 2


def test_results_are_reused_until_their_code_changes(tiny, monkeypatch):
    def run():
        return sim.benchmark(admission="entrant.py:Mine", scenarios="fresh", references=[])

    run()
    references, entries = written("references"), written("entries")
    run()
    assert (written("references"), written("entries")) == (references, entries)
    Path("entrant.py").write_text(POLICIES.replace("return super().on_event(now, event, view)", "1 / 0", 1))
    assert "Mine failed in fresh" in str(run())  # not the cells from before the edit
    assert written("references") == references
    monkeypatch.setattr(running, "provenance", lambda: Provenance(code_hash="other"))
    run()
    now = written("references")
    assert not now.items() & references.items()
    assert {time for path, time in now.items() if "earlier" in path.parts} == set(references.values())


def test_a_policy_that_stalls_in_one_scenario_is_shown_as_failed_there_without_a_mean(tiny, capsys):
    assert main(["benchmark", "--admission", "entrant.py:Stalls", "--reference", "sync", "--jobs", "1"]) == 1
    lines = capsys.readouterr().out.splitlines()
    fresh, stale = (line.split() for line in lines if line.startswith("Stalls  "))
    assert (fresh[1], stale[1]) == ("1.00~", "failed")
    assert not any(word.startswith("1.") for word in stale)
    assert any(
        line.startswith("Stalls failed in stale: fast, seed 5: ") and "stall" in line for line in lines
    )
    assert pd.read_csv("runs/benchmark/v0/benchmark.csv").status.tolist()[-2:] == ["finished", "failed"]
    assert Path("runs/benchmark/v0/benchmark.png").read_bytes().startswith(b"\x89PNG")


def test_oracles_and_distorted_data_are_marked(tiny):
    result = sim.benchmark(
        "oracle", admission="entrant.py:Skips", name="../both", scenarios="fresh", references=[]
    )
    row = result.frame.iloc[-1]
    assert row.untrained == pytest.approx(1 / 12)
    assert row.distortion == pytest.approx(1 / 12 + abs(row.length_bias))
    line = next(line for line in result.details().splitlines() if line.startswith("../both (oracle)"))
    assert "*" in line
    assert "../both broke a rule in fresh: its updates had 6 to 8 samples" in str(result)
    assert written("entries")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--set", "batch_size=4"], "batch_size: the benchmark fixes this"),
        (["--set", "start_ahead={enabled: true}"], "start_ahead: the benchmark fixes this"),
        (["--set", "max_head_offpolicyness=2"], "2 is above the scenario's bound"),
        (["--set", "stream_training"], "write it as key.path=value"),
        (["--scenario", "stal"], "stal: the benchmark has no such scenario; there are fresh and stale"),
        (["--reference", "zzz"], "no such reference; the nearest of "),
        (["--admission", "entrant.py:Missing"], "has no class Missing"),
        (["--admission", "entrant.py:Mine", "--name", "seer"], "seer: a reference has this name"),
        (["--name", "lonely"], "has no policy and no setting"),
        (["--seeds", "0"], "--seeds 0: give 1 to 100 different seeds"),
        (["--jobs", "-1"], "must be at least 1"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(tiny, capsys, words, message):
    assert main(["benchmark", *words]) == 2
    assert message in capsys.readouterr().err
    assert not Path("runs").exists()


def test_a_folder_with_a_foreign_sweep_file_is_left_alone(tiny):
    foreign = Path("runs/benchmark/v0/references/sync/sweep.json")
    foreign.parent.mkdir(parents=True)
    foreign.write_text("mine")
    with pytest.raises(UserError, match="holds no sweep"):
        sim.benchmark(references=[])
    assert foreign.read_text() == "mine"


def test_the_check_on_real_engines_ranks_only_arms_whose_runs_do_not_overlap():
    measured = {"sync": [9, 10, 11], "near": [10, 12, 13], "far": [19, 20, 21], "farthest": [29, 30, 31]}
    found = compare(measured, {"sync": 100, "near": 90, "far": 300, "farthest": 270})
    assert found["arms"]["far"]["error"] == pytest.approx(0.5)
    assert found["median_error"] == pytest.approx(0.25)
    assert (found["num_distinct_pairs"], found["misordered_pairs"]) == (5, [["far", "farthest"]])


def test_the_check_on_real_engines_divides_each_run_by_the_baseline_beside_it():
    order = schedule(["a", "b", "c"], 3)
    assert order[:6] == ["a", "sync", "b", "c", "sync", "a"]
    speeds = {"sync": 1, "a": 2, "b": 3, "c": 4}
    on_a_slowing_host = [(name, speeds[name] / 2 ** (i // 3)) for i, name in enumerate(order)]
    assert paired_ratios(on_a_slowing_host) == {"sync": [1] * 5, "a": [2] * 3, "b": [3] * 3, "c": [4] * 3}
