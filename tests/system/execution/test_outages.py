"""A drawn job with an outage at a random moment earns and evaluates as it does without the outage."""

import random

import pytest

from libra.record.learning import read_curve
from tests.support.examples import soak_except
from tests.support.quiz_runs import dropped_for_errors
from tests.support.whole_system.job import Script, Turn, plain_job
from tests.support.whole_system.play import play_cleanly


def job_of(seed):
    rng = random.Random(seed)

    def script(sample):
        turns = tuple(Turn(rng.randint(2, 6), rng.uniform(0.1, 2)) for _ in range(rng.randint(2, 3)))
        return Script(turns, reward=sample % 2)

    settings = {
        "seed": seed,
        "workload.environment.has_judge": rng.random() < 0.5,
        "workload.environment.async_reset": rng.random() < 0.5,
        "executor.evaluation": {"interval_steps": 2, "max_tasks": 6},
    }
    job = plain_job([[script(sample) for sample in range(2)] for _ in range(12)], settings)
    job.seed = seed
    return job, rng


@pytest.mark.parametrize("seed", soak_except(range(60), 0, 1))
def test_the_run_finishes_with_the_same_rewards_and_evaluations(tmp_path, seed):
    def result(name, faults):
        job = job_of(seed)[0]
        job.faults = faults
        played = play_cleanly(job, tmp_path / name)
        steps, evaluations = (
            read_curve(tmp_path / name / "run" / each) for each in ("steps.jsonl", "eval.jsonl")
        )
        trained = [(len(row["prompts"]), row["reward_mean"], dropped_for_errors(row)) for row in steps]
        return (
            trained,
            [row | {"duration_s": 0, "source": ""} for row in evaluations],
            any(each in played.said for each in ("service is down", "timed out", "took more than")),
        )

    trained, evaluations, _ = result("sound", [])
    assert result("down", [(job_of(seed)[1].randint(1, 200), "outage")]) == (trained, evaluations, True)
