"""A simulated run that changes its plan: two small replicas go, a larger one comes, the trainer doubles."""

import dataclasses
from pathlib import Path

import numpy as np
import pytest

from libra.config.reading.tree import Document
from libra.core.ids import EndReason
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from libra.record.frames import changes_of_plan, step_times, summary
from libra.record.reader import Run
from libra.record.summary.definitions import OF_JOBS
from sim.backend.cluster import build_backend
from sim.backend.config import SimConfig
from sim.results.explaining.summary import change_lines
from sim.results.run import RunResult
from sim.results.sweep import open_result
from sim.runner.simulation import simulate
from sim.validation.replay import replay
from sim.validation.validate import validate
from tests.support.planning import twice_the_trainer
from tests.support.shorthands import timeline_entries

TREE = {
    "name": "replanned",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-8B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 16},
    "train_gpus": 4,
    "batch_size": 8,
    "n_samples": 4,
    "total_steps": 8,
    "max_concurrent_rollouts": 32,
    "max_head_offpolicyness": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 2}, {"tp": 1, "count": 3}], "max_model_len": 40_960},
    "workload": {"kind": "preset", "preset": "terminal_agent", "num_prompts": 64, "max_context_tokens": 3000},
    "policies": {"recovery": {"kind": "tests.support.planning:Replanner"}},
    "cost": {
        "profile": "generic",
        "transition": {"start_warm_s": 13.6},
    },  # so that the new replica serves for most of the run
}


def experiment(folder: Path, **sim) -> Resolved:
    return resolve(Document(TREE | {"sim": {"debug": True, **sim}}, {}, folder), {"sim": SimConfig})


def simulated(folder: Path, name: str = "run", solve=twice_the_trainer, **sim) -> Run:
    resolved = experiment(folder, **sim)
    backend = dataclasses.replace(build_backend(resolved), solve=solve)
    reason, figures = simulate(resolved, folder / name, backend=backend)
    assert reason is EndReason.STEPS_DONE
    run = Run.open(folder / name)
    assert summary(run) == pytest.approx(
        figures | dict.fromkeys([n for n in figures if "bound" in n or n in OF_JOBS], np.nan), nan_ok=True
    )
    return run


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Run:
    return simulated(tmp_path_factory.mktemp("replanned"))


def test_the_plan_is_recorded_and_when_it_came_into_force(run):
    first, second = run.plans.to_dict("records")
    assert (first["reason"], first["status"], first["applied_s"]) == ("start", "applied", 0.0)
    assert (first["train_gpus"], first["rollout_gpus"], first["rollout_tp"]) == (4, 5, "2:1:1:1")
    assert (second["reason"], second["status"]) == ("drift", "applied")
    assert (second["train_gpus"], second["rollout_gpus"], second["rollout_tp"]) == (8, 7, "4:2:1")
    assert second["train_dp"] == 2 * first["train_dp"]
    assert second["ready_s"] == second["asked_s"] + 1.0 == second["asked_s"] + second["solve_s"]
    assert second["applied_s"] > second["ready_s"]
    assert run.summary["num_plan_changes"] == 1


def test_the_second_plan_trains_faster(run):
    plans = run.plans.set_index("plan_id")
    times = step_times(run)
    per_token = times["train_s"] / times["num_tokens"]
    began = run.train_steps.set_index("version")["started_s"]
    under_second = began >= plans["applied_s"][1]
    assert 0 < under_second.sum() < len(under_second) == 8
    assert per_token[under_second].mean() < per_token[~under_second].mean()


def test_every_gpu_has_one_role_at_any_time(run):
    pools = run.pools
    roles = [f"{role}_gpus" for role in ("train", "rollout", "transition", "idle")]
    assert (pools[roles].sum(axis=1) == 16).all()
    assert (pools[roles] >= 0).all(axis=None)
    assert pools["t_s"].is_monotonic_increasing
    first, last = pools.iloc[0], pools.iloc[-1]
    assert first[["t_s", *roles]].tolist() == [0.0, 4, 5, 0, 7]
    assert last[roles].tolist() == [8, 7, 0, 1]
    assert (
        pools["transition_gpus"].max() >= 12
    )  # the trainer stands still while the new replica may yet start
    lasts_s = np.diff(pools["t_s"], append=run.end_s)
    assert run.summary["gpu_idle_share"] == pytest.approx(
        (pools["idle_gpus"] * lasts_s).sum() / run.end_s / 16
    )


def test_the_time_of_a_change_is_no_wait_for_trajectories(run):
    resized = run.events[run.events["type"] == "TrainerResized"].iloc[0]
    steps, times = run.train_steps, step_times(run)
    still_s = resized["finished_s"] - resized["started_s"]
    assert steps["resize_s"].sum() == pytest.approx(still_s)
    assert times["resize_s"].sum() == pytest.approx(still_s)
    parts = times[["rollout_wait_s", "publish_s", "resize_s", "train_s"]].sum(axis=1)
    np.testing.assert_allclose(parts, times["step_s"])
    assert run.summary["step_resize_s"] == pytest.approx(still_s / len(steps))
    assert (times["rollout_wait_s"] > -1e-9).all()


def test_no_policy_could_have_been_faster_on_as_many_replicas(run):
    assert 0 < run.summary["makespan_bound_s"] < run.summary["makespan_s"]


def test_figures_and_timeline_show_the_change(run, tmp_path):
    result = RunResult(run.directory)
    titles = [ax.get_title(loc="left") for ax in result.plot_utilisation().axes]
    assert titles[::2] == [
        "TP 1: up to 3 replicas, 3 GPUs",
        "TP 2: 1 replica, 2 GPUs",
        "TP 4: 1 replica, 4 GPUs",
    ]
    labels = [text.get_text() for text in result.plot_gantt().legends[0].get_texts()]
    assert "not there" in labels
    entries = timeline_entries(run)
    assert [e["args"]["num_gpus"] for e in entries if e["name"] == "another layout"] == [8]
    assert [e["args"]["train"] for e in entries if e["name"] == "GPUs"] == run.pools["train_gpus"].tolist()
    html = open_result(run.directory).report(tmp_path).read_text()
    assert (tmp_path / "figures" / "pools.png").exists()
    assert "<td>8 train, 4:2:1 roll out</td>" in html.replace(' class="l"', "")


def test_what_the_change_was_to_bring_stands_beside_what_it_brought(run):
    change = changes_of_plan(run).loc[1]
    assert (change["predicted_before_s"], change["predicted_after_s"]) == (90.0, 60.0)  # as the solver said
    plan = run.plans.loc[1]
    assert (run.train_steps["finished_s"] <= plan["ready_s"]).sum() <= 3  # and the first is not comparable
    assert np.isnan(change["before_s"])
    assert 0 < change["lost_s"] < plan["applied_s"] - plan["ready_s"]
    assert run.summary["plan_gain_predicted"] == pytest.approx(1 / 3)
    assert np.isnan(run.summary["plan_gain_realised"])
    assert "cannot tell what 1 change of plan gained" in RunResult(run.directory).table()


def test_a_gain_that_an_earlier_release_stored_is_not_repeated(run, monkeypatch):
    stored = run.summary | {"plan_gain_realised": 0.96}
    monkeypatch.setattr(Run, "summary", property(lambda self: stored))
    (line,) = change_lines(run)
    assert "cannot tell what 1 change of plan gained" in line


def test_a_world_replay_keeps_the_first_plan_and_says_so(run):
    validation = validate(run.directory)
    assert "the plan changed 1 times; the simulated run keeps the first" in validation.notes


def test_new_replicas_fail_like_the_others(tmp_path):
    lost = {"replica_loss": {"mean_time_between_losses_s": 60.0}}
    run = simulated(tmp_path, faults=lost)
    events = run.events
    assert 4 in set(events[events["type"] == "ReplicaLost"]["replica_id"])


def test_it_replays_and_both_engines_and_every_run_give_the_same_bytes(run, tmp_path):
    assert replay(run.directory).difference == ""
    for name, settings in (("again", {}), ("reference", {"engine": "reference"})):
        other = simulated(tmp_path, name, **settings)
        for table in ("events", "actions", "plans", "pools", "turns"):
            mine, theirs = (each.directory / f"{table}.parquet" for each in (run, other))
            assert mine.read_bytes() == theirs.read_bytes(), (name, table)


def test_without_a_solver_the_plan_stays_and_the_record_says_why(tmp_path):
    run = simulated(tmp_path, solve=None)
    assert run.plans["status"].tolist() == ["applied", "refused"]
    assert run.plans["train_gpus"].isna().tolist() == [False, True]
    assert run.summary["num_plan_changes"] == 0
