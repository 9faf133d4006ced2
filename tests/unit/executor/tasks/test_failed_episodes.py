"""A fault of the environment costs one trajectory; prompts that do not fit are skipped; changed data is noticed."""

import json

import pytest

from libra.core import events as ev
from libra.core.actions import DropTrajectory, StopRun
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.policies.failure_rate import FailureRate
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import run_fake
from tests.unit.executor.tasks.flaky_environment import flaky


@pytest.mark.parametrize(
    "where", ["reset", "step", "tool", "connection", "disk", "observe", "score", "nan", "none"]
)
def test_one_fault_costs_one_trajectory(tmp_path, capsys, where):
    run = run_fake(tmp_path, flaky(where=where), "policies.training.dynamic_sampling=true")
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    trained = {sample.trajectory_id for batch in run.trainer.batches.values() for sample in batch.samples}
    assert trained & {0, 1, 2, 3} == {0, 2, 3}
    reason = "start_failed" if where == "reset" else "environment_failed"
    assert [step["dropped"] for step in run.steps if step["dropped"]] == [{reason: 1}]
    assert "warning: an episode failed and was dropped (1 so far): " in capsys.readouterr().err
    assert replay(run.outcome.attempt).difference == ""


@pytest.mark.parametrize(
    ("where", "is_scored"), [("step", True), ("none", True), ("score", False), ("tool", False)]
)
def test_a_fault_after_a_cut_off_turn_is_scored_unless_it_is_the_infrastructures(tmp_path, where, is_scored):
    run = run_fake(tmp_path, flaky(where=where, max_tokens=0), "executor.limit_reward=-2")
    rewards = {
        each.trajectory_id: each.reward for batch in run.trainer.batches.values() for each in batch.samples
    }
    assert rewards.get(1) == (-2 if is_scored else None)
    assert [step["limits"] for step in run.steps if step["limits"]] == [{"tokens": 1}] * is_scored
    assert any(step["dropped"] for step in run.steps) != is_scored


@pytest.mark.parametrize("where", ["reset", "score"])
def test_the_run_stops_past_the_rate(tmp_path, where):
    run = run_fake(tmp_path, flaky(where=where, episodes=[]), "policies.recovery.failure_window=20")
    assert str(run.outcome.error).startswith("6 of the last 6 episodes failed, the last with: ")
    assert not run.trainer.batches
    assert replay(run.outcome.attempt).difference == ""


def test_only_recent_failures_count():
    def answers(pattern: str) -> set[type]:
        rate = FailureRate(0.25, 8)
        events = [ev.TrajectoryFinished(i, 1, 0.0, mark.strip(".")) for i, mark in enumerate(pattern)]
        return {type(action) for event in events for action in rate.on_finished(event)}

    assert answers("xx......" * 9) == {DropTrajectory}
    assert answers("xx.....x") == {DropTrajectory, StopRun}


def evaluation(**settings) -> str:
    return f"executor.evaluation={json.dumps({'environment': settings})}"


@pytest.mark.parametrize(("episodes", "num_failed"), [([3], 0), ([2, 6, 7], 1)])
def test_evaluation_repeats_a_failed_episode_and_then_counts_it(tmp_path, episodes, num_failed):
    sets = evaluation(episodes=episodes, where="reset"), "max_concurrent_rollouts=2"
    run = run_fake(tmp_path, flaky(where=""), *sets)
    first = json.loads((run.root / "eval.jsonl").read_text().splitlines()[0])
    assert (first["num_failed"], first["num_tasks"], first["num_too_long"]) == (num_failed, 4, 0)


def test_an_evaluation_in_which_the_machine_fails_every_episode_has_no_result(tmp_path, capsys):
    run = run_fake(tmp_path, flaky(where=""), evaluation(episodes=[], where="score"))
    assert "step 3 was saved but not evaluated" in str(run.outcome.error)
    assert "4 of 4 episodes failed, the first with: ConnectionResetError" in capsys.readouterr().err


def test_prompts_that_do_not_fit_are_skipped_and_counted(tmp_path):
    run = run_fake(tmp_path, flaky(where="", num_long=3))
    assert run.outcome.reason is EndReason.STEPS_DONE
    assert set(Run.open(run.outcome.attempt).trajectories["prompt_id"]) == {3}
    assert sum(step["dropped"].get("prompt_too_long", 0) for step in run.steps) >= 4 * 15
    hopeless = run_fake(tmp_path, flaky(num_long=4), out="other")
    assert "no room for an answer to any of the 4 prompts" in str(hopeless.outcome.error)


def test_changed_data_is_noticed_on_resume(tmp_path):
    (tmp_path / "reward.py").write_text("def score(response):\n    return 1\n")
    files = {"data_path": f"{tmp_path}/rows.jsonl", "reward_function": f"{tmp_path}/reward.py:score"}
    environment = f"workload.environment={json.dumps({'kind': 'dataset', **files})}"

    def attempt(prompts: str, steps: int, *sets: str, answer: str = "1"):
        rows = [json.dumps({"prompt": prompt, "answer": answer}) for prompt in prompts]
        (tmp_path / "rows.jsonl").write_text("\n".join(rows))
        run = run_fake(tmp_path, environment, f"total_steps={steps}", *sets)
        return [line for line in run.said if "training data" in line]

    assert attempt("abc", 1) == attempt("abc", 2) == []
    for prompts in ("ab", "acb", "abd"):
        with pytest.raises(UserError, match=r"has changed in its prompts or their order \(3 tasks then"):
            attempt(prompts, 3)
    assert attempt("abc", 3, answer="2") == ["warning: the training data changed in its answers after step 2"]
    assert len(attempt("ab", 4, "executor.checkpoint.allow_changed_data=true")) == 1
    assert attempt("ab", 5) == []
