"""Flaky judges and outages give no sample a false reward and stop no run, in the whole-system test."""

import random
import shutil

import pytest

from tests.support.examples import soak_except
from tests.support.whole_system.draw import draw_scripts
from tests.support.whole_system.job import plain_job
from tests.support.whole_system.play import play


def draw_job(seed):
    """Return a small job whose only faults are those of its services."""
    rng = random.Random(f"services {seed}")
    group_size, num_groups, staleness = rng.choice([2, 4]), rng.choice([1, 2, 4]), rng.choice([0, 0, 1])
    batch_size = group_size * num_groups
    settings = {
        "batch_size": batch_size,
        "max_concurrent_rollouts": rng.choice([group_size, batch_size, batch_size * (1 + staleness)]),
        "max_head_offpolicyness": staleness,
        "workload.environment.has_judge": rng.random() < 0.3,
        "executor.tool_timeout_s": 30,
        "executor.score_timeout_s": 30,
    }
    job = plain_job(draw_scripts(seed, 60, group_size), settings)
    job.seed = seed
    job.episode_faults = ("grader_is_flaky",) * (seed % 3 > 0)
    ticks = range(10, 15 * batch_size + 20)
    job.faults = [(tick, "outage") for tick in sorted(rng.sample(ticks, rng.randint(1, 2) * (seed % 3 < 2)))]
    return job


@pytest.mark.parametrize("first", soak_except(range(0, 3000, 15), 0, 20))
def test_no_reward_is_false_and_no_run_stops(tmp_path, first):
    for seed in range(first, first + 15):
        played = play(draw_job(seed), tmp_path / str(seed), always_simulates=False)
        assert (played.broken, played.refusal) == ({}, ""), f"seed {seed}"
        assert len(played.executed.train_steps) == 4, f"seed {seed}: the run has stopped"
        shutil.rmtree(tmp_path / str(seed))
