"""A fault of the environment is retried; prompts that do not fit are skipped; changed data is noticed."""

import json

import pytest

from libra.core import events as ev
from libra.core.actions import DropTrajectory, StopRun
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.policies.recovery import FailureRate
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import run_fake
from tests.support.virtual_time import use_virtual_time
from tests.unit.executor.tasks.flaky_environment import flaky


@pytest.mark.parametrize("where", ["reset", "step", "tool", "disk", "observe", "score", "nan", "none"])
def test_a_passing_fault_costs_nothing(tmp_path, where):
    run = run_fake(tmp_path, flaky(where=where))
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    samples = [sample for batch in run.trainer.batches.values() for sample in batch.samples]
    assert {sample.trajectory_id for sample in samples} >= {0, 1, 2, 3}
    assert not any(step["dropped"] or step["limits"] for step in run.steps)
    assert replay(run.outcome.attempt).difference == ""


@pytest.mark.parametrize(
    ("where", "dropped"),
    [("step", ""), ("none", ""), ("tool", "environment_failed"), ("reset", "start_failed")],
)
def test_a_lasting_fault_after_a_cut_off_turn_is_scored_unless_it_is_the_environments(
    tmp_path, monkeypatch, capsys, where, dropped
):
    use_virtual_time(monkeypatch)
    sets = "executor.limit_reward=-2", "workload.shuffle=false", "workload.max_prompts=4"
    run = run_fake(tmp_path, flaky(where=where, max_tokens=0, episodes=[], tasks=[1]), *sets, limit_s=300)
    rewards = [
        each.reward for batch in run.trainer.batches.values() for each in batch.samples if each.group_id == 1
    ]
    assert rewards == ([] if dropped else [-2] * 4)
    assert [reason for step in run.steps for reason in step["dropped"]] == [dropped] * bool(dropped)
    assert ("warning: an episode failed and was dropped (1 so far): " in capsys.readouterr().err) == bool(
        dropped
    )


@pytest.mark.parametrize("where", ["reset", "step"])
def test_code_that_fails_in_every_episode_stops_the_run_untrained(tmp_path, monkeypatch, where):
    use_virtual_time(monkeypatch)
    run = run_fake(tmp_path, flaky(where=where, episodes=[]), limit_s=300)
    assert str(run.outcome.error).startswith("episodes have been failing for 180 s, the last with: ")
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


@pytest.mark.parametrize(
    ("failing", "num_failed"), [({"episodes": [3]}, 0), ({"episodes": [], "tasks": [1]}, 1)]
)
def test_evaluation_repeats_a_failed_episode_and_then_counts_it(tmp_path, failing, num_failed):
    sets = evaluation(**failing, where="reset"), "max_concurrent_rollouts=2"
    run = run_fake(tmp_path, flaky(where=""), *sets)
    first = json.loads((run.root / "eval.jsonl").read_text().splitlines()[0])
    assert (first["num_failed"], first["num_tasks"], first["num_too_long"]) == (num_failed, 4, 0)


def test_an_evaluation_in_which_the_machine_fails_every_episode_has_no_result(tmp_path, capsys):
    run = run_fake(
        tmp_path, flaky(where=""), evaluation(episodes=[], where="tool"), "executor.outage_limit_s=0"
    )
    assert "step 3 was saved but not evaluated" in str(run.outcome.error)
    assert (
        "was abandoned: episodes have been failing for 0 s, the last with: tool: " in capsys.readouterr().err
    )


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
