"""An engine is judged by its silence and by trial turns, in whole runs on the whole-system test's mocks."""

import pytest

from executor.storage.run_state import Exit
from tests.support.whole_system.engine import Engine
from tests.support.whole_system.executor_run import ExecutorRun
from tests.support.whole_system.job import Script, Turn, plain_job
from tests.support.whole_system.play import captured_output, play_cleanly
from tests.support.whole_system.scene import Scene

AFTER_THE_START = 30
"""A tick at which the engines serve, and the first batch is in flight."""


def job_with(faults=(), settings=(), episode_faults=()):
    """Return a job in which every other prompt has long answers, and two in four have a long context."""
    scripts = [
        [Script((Turn(40 if prompt % 2 else 3, 0.5),), 0.1, each) for each in (0, 1)] for prompt in range(20)
    ]
    job = plain_job(scripts, {"total_steps": 6, **dict(settings)})
    job.faults, job.episode_faults = [(AFTER_THE_START, each) for each in faults], episode_faults
    return job


def lost(played):
    events = played.executed.events
    return events[events["type"] == "ReplicaLost"]["replica_id"].tolist()


def drops(played):
    rows = played.executed.trajectories
    return rows[rows["place"] == "dropped"]


def command(job, folder):
    with captured_output():
        return ExecutorRun(Scene(job), job.write(folder)).command()


def test_prompts_that_fail_on_every_engine_are_dropped_and_cost_no_restart(tmp_path):
    played = play_cleanly(job_with(settings={"total_steps": 16}, episode_faults=("bad_prompt",)), tmp_path)
    assert lost(played) == []
    assert set(drops(played)["prompt_id"]) == {1, 6, 11, 16}


def test_long_answers_survive_an_engine_that_breaks_off_their_streams(tmp_path):
    played = play_cleanly(job_with(["breaks@1"], {"executor.engines.stream_interval_tokens": 1}), tmp_path)
    assert drops(played).empty
    assert "a turn broke off and continues (8 so far)" in played.said


def test_an_engine_that_fails_a_turn_which_another_completes_is_restarted(tmp_path):
    played = play_cleanly(job_with(["refuses_long@1"]), tmp_path)
    assert lost(played) == [1]
    assert drops(played).empty
    assert "it fails a turn that another engine completes" in played.said


def test_a_single_failure_costs_neither_a_trajectory_nor_an_engine(tmp_path):
    played = play_cleanly(job_with(["hiccup@1"], {"policies.recovery.max_turn_failures": 1}), tmp_path)
    assert "the engine was made to refuse" in played.said
    assert lost(played) == []
    assert drops(played).empty


def test_an_only_engine_that_goes_silent_in_the_replay_of_a_turn_costs_no_trajectory(tmp_path, monkeypatch):
    generate = Engine._generate

    def silent_in_replay(engine, body):
        if body["request_id"].startswith("trial-"):
            engine.fault = "silent"
        return generate(engine, body)

    monkeypatch.setattr(Engine, "_generate", silent_in_replay)
    job = job_with(["hiccup"], {"policies.recovery.max_turn_failures": 1, "max_concurrent_rollouts": 1})
    job.set({"heterogeneous_rollout.instances": [{"tp": 2}]})
    with captured_output() as said:
        assert ExecutorRun(Scene(job), job.write(tmp_path)).command().status is Exit.DONE
    assert "it has sent no token" in said.getvalue()
    assert "too_many_failures" not in said.getvalue()


def test_a_trial_that_times_out_during_a_weight_load_does_not_convict_another_engine(tmp_path):
    settings = {"executor.engines.request_timeout_s": 5, "max_head_offpolicyness": 3}
    job = job_with(["load_is_slow@1"], settings | {"max_concurrent_rollouts": 2}, ("bad_prompt",))
    assert lost(play_cleanly(job, tmp_path)) == []


def test_turns_are_not_blamed_for_a_weight_load_that_fails_halfway(tmp_path):
    settings = {"executor.weight_sync.mode": "direct", "policies.recovery.max_turn_failures": 1}
    played = play_cleanly(job_with(["worker_fails@1"], settings | {"max_head_offpolicyness": 3}), tmp_path)
    assert "the worker was made to fail" in played.said
    assert "too_many_failures" not in played.said


def test_a_limit_on_a_batchs_time_does_not_hide_a_silent_engine(tmp_path):
    played = play_cleanly(
        job_with(["silent@1"], {"policies.recovery.batch_collection_timeout_s": 300}), tmp_path
    )
    assert lost(played) == [1]
    assert drops(played).empty
    assert "it has sent no token for 600 s" in played.said


@pytest.mark.parametrize("mode", ["disk", "direct"])
@pytest.mark.parametrize("colocate", [False, True])
def test_an_engine_that_hangs_in_a_weight_load_is_restarted(tmp_path, mode, colocate):
    sync = {"mode": mode, "required": True, "deadline_s": 20}
    played = play_cleanly(
        job_with(["load_hangs@1"], {"colocate": colocate, "executor.weight_sync": sync}), tmp_path
    )
    assert played.executed.train_steps["version"].tolist() == [1, 2, 3, 4, 5, 6]  # It needed no resume.
    assert lost(played) == [1]
    turns = played.executed.turns
    assert (turns[turns["version_first"] == 5]["replica_id"] == 1).any()


def test_if_every_engine_fails_every_real_turn_the_run_stops_with_their_error_and_resumes(
    tmp_path, monkeypatch
):
    job = job_with()
    with monkeypatch.context() as patch:
        patch.setattr(job, "is_bad", lambda prompt: True)
        ending = command(job, tmp_path)
    assert ending.status is Exit.FAILED
    assert "64 trajectories in a row were dropped" in ending.why
    assert "the prompt was made to fail" in ending.why
    assert command(job, tmp_path).status is Exit.DONE


def test_a_run_that_drops_trajectories_and_never_finishes_a_step_stops_and_says_why(tmp_path):
    scripts = [[Script((Turn(3, wait_s),)) for wait_s in (0.1, 500)] for _ in range(20)]
    recovery = {"batch_collection_timeout_s": 2, "batch_collection_max_retries": 0}
    ending = command(plain_job(scripts, {"policies.recovery": recovery}), tmp_path)
    assert ending.status is Exit.FAILED
    assert "trajectories were dropped without a train step" in ending.why
    assert "for requeued (no batch for 2 s)" in ending.why
