"""`start_ahead` in the simulator: its limit, what it must leave unchanged, and what it gains."""

import random

import numpy as np
import pytest

import sim
from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.invariants import InvariantViolation
from libra.policies.admission import Admission, AdmissionConfig
from libra.record.reader import Run
from sim.fleet.simulation import simulate_fleet
from sim.validation.replay import replay
from tests.support.fake_fleet import for_both
from tests.system.fleets.test_fleet_turns import fleet_of

BASE = {
    "name": "ahead",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "train_gpus": 2,
    "trainer": {"logits_chunk_tokens": 4096},
    "cost": {"profile": "generic"},
    "batch_size": 8,
    "n_samples": 2,
    "total_steps": 4,
    "max_concurrent_rollouts": 8,
    "max_head_offpolicyness": 0,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}], "max_model_len": 4096},
    "workload": {"kind": "preset", "preset": "r2e_gym", "num_prompts": 256, "max_context_tokens": 3000},
    "sim": {"metrics_period_s": 30},
}
ON = {"start_ahead.enabled": True}
VARIANTS = [
    {},
    {"colocate": True, "cluster.gpus_per_node": 2},
    {"stream_training": True},
    {"partial_rollout": False},
    {"policies.training.dynamic_sampling": True},
    {"policies.training.on_stale": "drop"},
    {"policies.admission.kind": "kv_aware", "policies.admission.kv_budget_fraction": 0.01},
    {"policies.admission.kind": "over_provision", "policies.admission.surplus": "drop"},
    {"policies.admission.beyond_last_step": False, "policies.admission.prefetch_trajectories": 1},
    {"policies.recovery.batch_collection_timeout_s": 60, "policies.recovery.batch_collection_max_retries": 1},
    {"sim.faults.replica_loss.mean_time_between_losses_s": 300, "policies.recovery.max_restarts": 99},
    {"train_gpus": 0, "trainer": {}, "workload.num_prompts": 12},
    {"workload.num_prompts": 10, "total_steps": None},  # The prompts run out.
]


def case(seed):
    rng = random.Random(seed)
    in_flight = rng.choice([3, 8, 20])
    settings = {
        "seed": seed,
        "max_concurrent_rollouts": in_flight,
        "max_head_offpolicyness": rng.choice([0, 0, 1, 2]),
    }
    limit = rng.choice([None, in_flight, in_flight + 1, in_flight + 7, 500])
    return settings | VARIANTS[seed % len(VARIANTS)], limit


def steps_of(result):
    return list(Run.open(result.directory).steps())


def admitted(steps):
    return [a.trajectory_id for step in steps for a in step.actions if isinstance(a, act.StartTrajectory)]


def trained(result):
    rows = result.trajectories.dropna(subset="train_step").sort_values("trajectory_id")
    return rows[["trajectory_id", "train_step", "output_tokens", "reward", "staleness_max"]].to_numpy()


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=() if seed < len(VARIANTS) else pytest.mark.soak)
        for seed in range(8 * len(VARIANTS))
    ],
)
def test_the_limit_the_order_and_the_trained_trajectories_hold(seed):
    settings, limit = case(seed)
    off = sim.run(BASE, set=settings)
    on = sim.run(
        BASE, set=settings | ON | {"start_ahead.max_environments": limit, "sim.debug": seed % 4 == 0}
    )
    steps, in_flight = steps_of(on), settings["max_concurrent_rollouts"]
    most = limit or in_flight + (8 if settings.get("train_gpus", 1) else in_flight)
    live, started, prepared, up = set(), set(), set(), set()
    for step in steps:
        if isinstance(step.event, ev.TrajectoryFinished):
            live.remove(step.event.trajectory_id)
        elif isinstance(step.event, ev.TrajectoryStarted):
            up.add(step.event.trajectory_id)
        for action in step.actions:
            if isinstance(action, act.PrepareEnvironment):
                assert action.trajectory_id not in started | prepared
                prepared.add(action.trajectory_id)
                live.add(action.trajectory_id)
            elif isinstance(action, act.StartTrajectory):
                started.add(action.trajectory_id)
                live.add(action.trajectory_id)
            elif isinstance(action, act.DropTrajectory):
                live.discard(action.trajectory_id)
            elif isinstance(action, act.SubmitTurn):
                assert action.trajectory_id in started & up
            assert len(live) <= most
    assert prepared or in_flight in (limit, len(started))
    assert not prepared & live - started, "an environment was started that the run never used"
    assert admitted(steps) == sorted(set(admitted(steps)))
    assert steps[-1].event == steps_of(off)[-1].event
    assert not (on.trajectories["staleness_max"] > settings["max_head_offpolicyness"]).any()
    depends_on_times = {"policies.admission.surplus", "policies.recovery.batch_collection_timeout_s"}
    if not settings["max_head_offpolicyness"] and not depends_on_times & settings.keys():
        assert np.array_equal(trained(on), trained(off))
    both = on.trajectories.merge(off.trajectories, on="trajectory_id").dropna(
        subset=["started_s_x", "started_s_y"]
    )
    assert both["start_latency_s_x"].to_numpy() == pytest.approx(both["start_latency_s_y"], abs=1e-6)
    assert not replay(on.directory).difference


@pytest.mark.parametrize("placement", VARIANTS[:2], ids=["split", "colocated"])
def test_later_batches_do_not_wait_for_their_environments(placement):
    off, on = sim.run(BASE, set=placement), sim.run(BASE, set=placement | ON)
    admitted_s = {
        a.trajectory_id: step.now_s
        for step in steps_of(on)
        for a in step.actions
        if isinstance(a, act.StartTrajectory)
    }
    rows = on.trajectories.dropna(subset="train_step").set_index("trajectory_id")
    waits = {i: rows.at[i, "started_s"] - admitted_s[i] for i in rows.index}
    assert all(wait_s >= 1 if i < 8 else wait_s == 0 for i, wait_s in waits.items())
    assert on.summary["makespan_bound_s"] <= on.summary["makespan_s"] < off.summary["makespan_s"] - 3


class Unordered:
    def __init__(self, config: AdmissionConfig, rng):
        self.on_event = Admission(config, rng).on_event

    def on_event(self, now, event, view):
        raise NotImplementedError


class LastFirst(Admission):
    def on_event(self, now, event, view):
        actions = super().on_event(now, event, view)
        last = reversed(list(view.backlog))
        return [act.StartTrajectory(next(last), "") if type(a) is act.StartTrajectory else a for a in actions]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"start_ahead.max_environments": 7}, "7 is less than the 8 of max_concurrent_rollouts; raise it"),
        (
            {"start_ahead.max_environments": 9, "start_ahead.evaluation_environments": 2},
            "9 is less than the 10 of max_concurrent_rollouts and evaluation_environments",
        ),
        ({"start_ahead.max_environments": 0}, "max_environments must be at least 1"),
        ({"start_ahead.evaluation_environments": -1}, "evaluation_environments must be at least 0"),
        ({"policies.admission.kind": "tail_batching"}, "in order, and tail_batching may not; choose another"),
        ({"policies.admission.kind": f"{__name__}:Unordered"}, "give its class admits_in_order = True"),
    ],
)
def test_what_cannot_work_is_refused(settings, message):
    with pytest.raises(UserError, match=message):
        sim.run(BASE, set=ON | settings)


def test_an_admission_policy_that_breaks_its_promise_cannot_exceed_the_limit():
    settings = {"policies.admission.kind": f"{__name__}:LastFirst", "start_ahead.max_environments": 9}
    with pytest.raises((InvariantViolation, UserError), match=r"I12: .* exceeds the 9 environments"):
        sim.run(BASE, set=ON | settings)


def test_the_pipelines_of_a_fleet_start_ahead_unless_their_rollouts_are_fluid(tmp_path):
    def makespan_s(*sets):
        fleet = fleet_of(tmp_path, *for_both("max_head_offpolicyness=0", *sets))
        head, *rows = (tmp_path / "many.csv").read_text().splitlines()
        lines = [f"{head},start_latency_s", *(f"{row},30" for row in rows)]
        (tmp_path / "many.csv").write_text("\n".join(lines))
        return simulate_fleet(fleet).end_s

    assert makespan_s("start_ahead.enabled=true") < makespan_s() - 30
    with pytest.raises(UserError, match=r"start_ahead\.enabled: .*set sim\.rollouts: turns"):
        simulate_fleet(fleet_of(tmp_path, "sim.rollouts=fluid", *for_both("start_ahead.enabled=true")))
