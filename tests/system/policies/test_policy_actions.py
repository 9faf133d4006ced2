"""Requeues, skips, drops in flight, token limits and prompt columns, in the simulator and in the executor."""

import json
from dataclasses import dataclass
from typing import get_args

import numpy as np
import pytest

import sim
from libra.api import (
    Action,
    Admission,
    AdmissionConfig,
    DropReason,
    DropTrajectory,
    FetchPrompts,
    RequeueGroup,
    SkipGroup,
    StartTrajectory,
    TrajectoryArrived,
    TrajectoryStarted,
)
from libra.core.errors import UserError
from libra.core.invariants import BY_ACTION, InvariantViolation
from libra.record.reader import Run
from libra.workloads.shaping.prompt_columns import workload_columns
from libra.workloads.shaping.requeued import sample_again
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.turn_table import TurnTableWorkload
from tests.support.acting import Acts, Chunks, check_actions, check_chunks
from tests.support.fake_run import plan_of, plan_with, run_fake
from tests.support.fake_server import FakeConfig

pytestmark = pytest.mark.filterwarnings("ignore")

EXPERIMENT = {
    "name": "actions",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 4,
    "batch_size": 8,
    "n_samples": 4,
    "max_concurrent_rollouts": 16,
    "max_head_offpolicyness": 4,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]},
    "workload": {
        "kind": "preset",
        "preset": "dapo_math",
        "num_prompts": 14,
        "num_epochs": 1,
        "length_scale": 0.01,
    },
    "sim": {"debug": True},
}
ACTS = "tests.support.acting:Acts"
PLAYBACK = (
    "executor.playback=true",
    "workload={kind: preset, preset: dapo_math, num_prompts: 14, length_scale: 0.004, max_new_tokens: 40}",
    "workload.num_epochs=1",
    "heterogeneous_rollout.max_model_len=2048",
    "executor.trainer.max_seq_length_tokens=2048",
    "executor.sampling.max_new_tokens=64",
    "total_steps=8",
)


def played(folder, *sets):
    plan = plan_of(folder, *PLAYBACK, *sets)
    run = run_fake(folder, given=plan, fake=FakeConfig(max_model_len=2048, vocab_size=128))
    assert run.outcome.error is None
    assert sim.replay(run.outcome.attempt).difference == ""
    return run, Run.open(run.outcome.attempt)


def fresh_lengths(source, group_id):
    again = sample_again(source, source.chunk(0), group_id, 1)
    return list(np.add.reduceat(again.output_tokens, again.first_turn[:-1]))


@pytest.mark.parametrize("router", ["load_balance", "cmlfq_cost", "oracle"])
def test_the_simulator_requeues_skips_and_drops(router):
    result = sim.run(EXPERIMENT, router, admission=(Acts, {"column": "difficulty", "skip_above": 0.7}))
    old, new = check_actions(result.record)
    assert set(new.source_id) == set(old.source_id)
    source = SyntheticSource(
        PresetWorkload(**EXPERIMENT["workload"]), seed=result.record.manifest["seed"], n_samples=4
    )
    assert list(new.output_tokens) == fresh_lengths(source, new.group_id.iloc[0])
    assert (result.trajectories.place == "skipped").any()
    assert sim.replay(result).difference == ""


def test_the_executor_does_the_same_and_plays_the_simulators_new_samples(tmp_path):
    run, record = played(
        tmp_path,
        f"policies.admission={{kind: '{ACTS}', column: difficulty, skip_above: 0.7, at_any_event: true}}",
        "heterogeneous_rollout.scheduling={scheduler_type: 'tests.support.acting:TwoGroupsAtOnce'}",
    )
    _, new = check_actions(record)
    assert (record.trajectories.place == "skipped").any()
    assert all("skipped" not in step["dropped"] for step in run.steps)
    source = SyntheticSource(run.plan.resolved.experiment.workload, seed=record.manifest["seed"], n_samples=4)
    assert list(new.output_tokens) == fresh_lengths(source, new.group_id.iloc[0])
    assert len(set(run.prompts)) == len(run.prompts)


def test_a_preset_draws_new_samples_of_the_same_prompt():
    config = PresetWorkload(preset="dapo_math", num_prompts=70, num_epochs=4)
    source = SyntheticSource(config, seed=1, n_samples=2)
    for chunk in iter(source.next_chunk, None):
        for row in (0, -2):
            first, second = (sample_again(source, chunk, int(chunk.group_id[row]), draw) for draw in (1, 2))
            assert first.prompt_id[0] == chunk.prompt_id[row]
            assert first.prompt_tokens[0] == chunk.prompt_tokens[chunk.first_turn[:-1][row]]
            before = chunk.output_tokens[chunk.first_turn[:-1][row]]
            assert len({first.output_tokens[0], second.output_tokens[0], before}) == 3


def lengths(record):
    return record.trajectories.query("place == 'trained'").set_index("trajectory_id").output_tokens.to_dict()


@pytest.mark.parametrize("engine", ["skip", "reference"])
def test_a_limited_turn_goes_on_elsewhere_to_the_same_length(engine):
    result = sim.run(EXPERIMENT, (Chunks, {"max_tokens": 30}), set={"sim.engine": engine})
    check_chunks(result.record, 30)
    assert lengths(result.record) == lengths(sim.run(EXPERIMENT).record)


def test_so_it_does_in_the_executor(tmp_path):
    router = "heterogeneous_rollout.scheduling={scheduler_type: 'tests.support.acting:Chunks', max_tokens: 7}"
    _, record = played(tmp_path / "limited", router)
    check_chunks(record, 7)
    assert lengths(record) == lengths(played(tmp_path / "whole")[1])


@dataclass(frozen=True)
class RaceConfig(AdmissionConfig):
    pass


class FirstGroupWins:
    def __init__(self, config: RaceConfig, rng):
        self.has_fetched = False

    def on_event(self, now, event, view):
        if not self.has_fetched:
            self.has_fetched = True
            yield FetchPrompts(8, "two groups")
        for each in list(view.backlog):
            yield StartTrajectory(each, "a race")
        for each in list(view.trajectories.values()) if view.complete_groups else ():
            if each.group_id not in view.complete_groups:
                yield DropTrajectory(each.trajectory_id, DropReason.SURPLUS, "lost the race")


def test_the_step_starts_as_soon_as_admission_has_dropped_what_held_it_up():
    sets = {"total_steps": 1, "batch_size": 4, "max_head_offpolicyness": 0, "sim.metrics_period_s": 0}
    actions = sim.run(EXPERIMENT, admission=FirstGroupWins, set=sets).record.actions
    last = actions.groupby("type", observed=True).last()
    assert last.t_s["StartTrainStep"] == last.t_s["DropTrajectory"]
    assert (last.policy["StartTrainStep"], last.policy["DropTrajectory"]) == ("TrainLoop", "FirstGroupWins")


class Wrong(Admission):
    ignores = frozenset()

    def on_event(self, now, event, view):
        return self.answers.get(type(event)) or super().on_event(now, event, view)


@pytest.mark.parametrize(
    ("on", "action", "expected"),
    [
        (TrajectoryArrived, SkipGroup(0, ""), "before all of the group has arrived; wait for PromptsFetched"),
        (TrajectoryStarted, SkipGroup(0, ""), "drop or requeue one that has started"),
        (TrajectoryStarted, RequeueGroup(99, ""), "not live; .*name a group in view.groups"),
        (TrajectoryStarted, DropTrajectory(0, DropReason.SKIPPED, ""), "only RequeueGroup and SkipGroup"),
        (TrajectoryStarted, StartTrajectory(0, ""), "-> starting; start only what is in view.backlog"),
    ],
)
def test_a_refused_action_says_what_to_do(monkeypatch, on, action, expected):
    monkeypatch.setattr(Wrong, "answers", {on: [action]}, raising=False)
    with pytest.raises(InvariantViolation, match=expected):
        sim.run(EXPERIMENT, admission=Wrong)


def test_every_action_has_a_remedy():
    assert set(BY_ACTION) == set(get_args(Action))


def test_a_trace_gives_its_own_columns_but_not_the_future(tmp_path):
    (tmp_path / "x_turns.csv").write_text(
        "trajectory_id;turn;prompt_tokens;output_tokens;Level;code\na;0;5;5;0,5;007\na;1;12;5;9;1\nb;0;5;5;;8\n"
    )
    (tmp_path / "x_trajs.csv").write_text("trajectory_id,source\nb,aime\na,gsm8k\n")
    config = TurnTableWorkload(path="x_turns.csv")
    columns_of = workload_columns(config, ["level", "source", "code"], 0, tmp_path)
    assert json.loads(columns_of(0)) == {"level": 0.5, "source": "gsm8k", "code": "007"}
    assert json.loads(columns_of(1)) == {"level": None, "source": "aime", "code": "8"}
    with pytest.raises(UserError, match="'output_tokens' is not known before a rollout"):
        workload_columns(config, ["output_tokens"], 0, tmp_path)
    with pytest.raises(UserError, match=r"no column 'topic'.*present: source, Level, code\)"):
        workload_columns(config, ["topic"], 0, tmp_path)


def test_a_data_sets_columns_reach_the_policy_and_a_simulation_of_the_run(tmp_path):
    rows = [{"prompt": f"p{i}", "answer": "1", "info": {"level": i % 3}} for i in range(12)]
    (tmp_path / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "reward.py").write_text(
        "def score(prompt, response, answer):\n    return len(response) % 2\n"
    )
    environment = {"kind": "dataset", "data_path": "data.jsonl", "reward_function": "reward.py:score"}
    admission = f"policies.admission={{kind: '{ACTS}', column: info.level, skip_above: 1}}"
    run = run_fake(tmp_path, given=plan_with(tmp_path, environment, admission))
    rows = Run.open(run.outcome.attempt).trajectories
    assert set(rows[rows.place == "skipped"].prompt_id % 3) == {2}
    assert set(rows[rows.place == "trained"].prompt_id % 3) == {0, 1}
    again = EXPERIMENT | {"workload": {"kind": "run", "path": str(run.outcome.attempt), "num_epochs": 1}}
    rows = sim.run(again, admission=(Acts, {"column": "info.level", "skip_above": 0})).trajectories
    assert set(rows[rows.place == "skipped"].prompt_id % 3) == {1}
