"""The bound on a run's own batches: its chain by hand, and how close plain runs come to it."""

import numpy as np
import pytest

import sim
from sim.backend.bounds.makespan import Needs, Samples, earliest_end_s
from sim.results.regret import regret_notes, regrets
from tests.support.acting import Chunks, ChunksConfig
from tests.unit.sim.backend.test_bounds import TREE, figures_of


class Rebalance(Chunks):
    def __init__(self, config: ChunksConfig, rng):
        super().__init__(ChunksConfig(max_tokens=4096), rng)


def end_s(staleness, alone_s, work_s, steps, whole=None):
    """The bound for one sample in each batch."""
    rows = np.arange(len(alone_s))
    needs = Needs(np.array(alone_s, dtype=float), np.array(work_s, dtype=float))
    return earliest_end_s(Samples(rows, rows, 0 * rows, staleness), whole or needs, needs, steps)


@pytest.mark.parametrize(("staleness", "expected_s"), [(0, 104), (1, 62), (2, 52), (3, 41), (4, 41)])
def test_a_batch_begins_when_its_oldest_allowed_version_exists(staleness, expected_s):
    assert end_s(staleness, [10, 20, 30, 40], [0] * 4, [(1.0, 0.0)] * 4) == expected_s


@pytest.mark.parametrize(("staleness", "expected_s"), [(0, 44), (1, 41)])
def test_batches_that_overlap_share_the_replicas(staleness, expected_s):
    assert end_s(staleness, [0] * 4, [10] * 4, [(1.0, 0.0)] * 4) == expected_s


def test_work_adds_up_from_the_version_that_opens_its_window():
    assert end_s(1, [100, 0, 0, 0], [0, 0, 10, 10], [(1.0, 0.0)] * 4) == 101 + 20 + 1


def test_accumulation_overlaps_generation_but_not_the_step_before():
    assert end_s(0, [10, 2], [0, 0], [(1.0, 5.0)] * 2) == 11 + 6


@pytest.mark.parametrize(("alone_s", "work_s"), [([0, 50], [0, 0]), ([0, 0], [20, 30])])
def test_arrivals_and_prefills_count_from_the_start(alone_s, work_s):
    whole = Needs(np.array(alone_s, dtype=float), np.array(work_s, dtype=float))
    assert end_s(0, [1, 1], [0, 0], [(1.0, 0.0)] * 2, whole) == 51


def test_on_policy_steps_each_wait_for_their_own_longest_sample(tmp_path):
    lengths = [30_000, 100, 200, 20_000, *[10] * 8]  # the short ones at the end are never trained on
    turns = "".join(f"t{i},0,100,{length},shell,0\n" for i, length in enumerate(lengths))
    changes = {"train_gpus": 4, "batch_size": 2, "total_steps": 2, "max_head_offpolicyness": 0}
    figures = figures_of(tmp_path, turns, **changes, workload=TREE["workload"] | {"order": "file"})
    assert 0 <= figures["schedule_bound_gap"] < 0.05
    assert figures["bound_gap"] > 10


@pytest.mark.parametrize("staleness", [1, 2])
def test_a_staleness_bound_lets_one_more_batch_than_itself_overlap(tmp_path, staleness):
    turns = "".join(f"t{i},0,100,10,shell,300\n" for i in range(6))
    changes = {"train_gpus": 4, "batch_size": 1, "total_steps": 6, "max_head_offpolicyness": staleness}
    figures = figures_of(tmp_path, turns, **changes)
    assert figures["schedule_bound_s"] == pytest.approx(300 * 6 / (staleness + 1), rel=0.02)
    assert 0 <= figures["schedule_bound_gap"] < 0.05


def test_the_bound_of_the_readmes_sweep_is_at_least_half_its_makespan():
    sweep = sim.sweep("reasoning", ["least_connections", Rebalance], seeds=2)
    assert [0 < row.to_bound[0].mean <= 100 for row in regrets(sweep)] == [True, True]
    assert "loose" not in " ".join(regret_notes(sweep))
