"""The objective in numbers that can be worked out by hand, and what must hold for any plan."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.cost.sync import SyncCostConfig
from libra.cost.training.layout import TrainLayout
from libra.planner.problem import Plan
from libra.planner.step_model import CYCLE, FULL, UNDER_WAY, StepModel, predict
from tests.support.small_plans import histories, history, problem, problems, replica_cost

TOKENS = 1_000
ALIKE = history([TOKENS] * 4, payload=0, waits_s=0.0)


def model(sizes=ALIKE, *, costs=None, **changes):
    """One degree, free of everything but decode steps."""
    costs = costs or (replica_cost(1, base_s=0.02, each_s=1e-3, context_s=0.0, prefill_s=0.0),)
    made = problem(replicas=costs, **changes)
    return StepModel(made, sizes)


def rows(of, *counts):
    return of.rollout(np.array([counts], dtype=float))[:, 0]


def test_a_synchronous_batch_takes_its_steps_and_its_tokens():
    found = rows(model(max_head_offpolicyness=0, batch_size=32, max_concurrent_rollouts=32), 2.0)
    load_s = model().problem.sync.load_s(1)
    # 16 trajectories a replica: 1,000 steps of 20 ms, and 1 ms for each of 16,000 tokens and of the longest itself.
    assert found[CYCLE] == pytest.approx(load_s + 20.0 + 1.0 + 16.0, rel=1e-6)


def test_the_longest_is_the_one_that_ends_last_among_the_others():
    """Alone, 1,000 tokens take 21 s, less than the 30 s of the other's tools; in a full batch they take far more."""
    sizes = history([10, TOKENS], payload=0, waits_s=0.0)
    waiting = replace(sizes, waits_s=np.array([30.0, 0.0]))
    settings = {"max_head_offpolicyness": 0, "batch_size": 256, "max_concurrent_rollouts": 256}
    without_s, with_s = (rows(model(each, **settings), 4.0)[CYCLE] for each in (sizes, waiting))
    assert with_s == pytest.approx(without_s)
    assert with_s > 50.0


def test_one_trajectory_at_a_time_takes_as_long_as_it_lives():
    alone = model(history([TOKENS] * 2, payload=0, waits_s=7.0), max_concurrent_rollouts=1, batch_size=32)
    load_s = alone.problem.sync.load_s(1)
    assert rows(alone, 1.0)[UNDER_WAY] == pytest.approx(32 * (7.0 + 21.0) + load_s, rel=0.03)


def test_engines_that_are_full_set_the_rate():
    full = model(max_num_seqs=4, max_concurrent_rollouts=1_000, batch_size=32, recomputes_after_load=False)
    load_s = full.problem.sync.load_s(1)
    assert rows(full, 1.0)[FULL] == pytest.approx(load_s + 32 / 4 * (20.0 + 4.0), rel=1e-6)
    assert rows(full, 2.0)[FULL] == pytest.approx(load_s + 32 / 8 * (20.0 + 4.0), rel=1e-6)


def test_slack_shares_the_longest_among_more_steps():
    tail = history([100] * 99 + [50_000], waits_s=0.0)
    plan = Plan(TrainLayout(tp=4, micro_batch_tokens=8_192), (8, 8, 8))
    synchronous = predict(problem(max_head_offpolicyness=0), plan, tail)
    slack = predict(problem(max_head_offpolicyness=4), plan, tail)
    assert synchronous.limit == slack.limit == "staleness"
    # Such a batch comes with this chance, and the trainer then waits for all of its life but four steps.
    chance = 1 - 0.99**32
    assert slack.step_s == pytest.approx((slack.train_s + slack.cycle_s) / (1 + 4 * chance), rel=0.1)
    assert slack.step_s < 0.6 * synchronous.step_s


def test_batches_that_are_alike_share_their_longest_among_all_steps_in_time():
    plan = Plan(TrainLayout(tp=4, micro_batch_tokens=8_192), (8, 8, 8))
    found = predict(
        problem(max_head_offpolicyness=4, max_concurrent_rollouts=160), plan, history([500], waits_s=900.0)
    )
    assert found.step_s == pytest.approx((found.cycle_s + found.train_s) / 5, rel=1e-3)


def test_a_slow_replica_hurts_only_where_nobody_looks_at_lengths():
    fast = replica_cost(8, base_s=0.005, each_s=1e-4)
    slow = replica_cost(1, base_s=0.05, each_s=1e-4)
    tail = history([100] * 99 + [5_000], waits_s=0.0)
    by_length, evenly = (model(tail, costs=(slow, fast), routing=r) for r in ("by_length", "evenly"))
    assert rows(by_length, 1, 1)[CYCLE] <= rows(by_length, 0, 1)[CYCLE]
    assert rows(evenly, 1, 1)[CYCLE] > 2 * rows(evenly, 0, 1)[CYCLE]


def test_publications_count_by_how_often_they_happen():
    sync = problem().sync
    disk = type(sync)(sync.gpu, sync.model, SyncCostConfig(mode="disk"))
    layout = TrainLayout(tp=4)
    every, fifth = (StepModel(problem(sync=disk, sync_interval=n), ALIKE).train_s(layout) for n in (1, 5))
    assert every - fifth == pytest.approx(0.8 * disk.publish_s(4))


def test_a_degree_without_a_cost_is_refused():
    with pytest.raises(UserError, match="no cost of a replica of TP 16 is known here; known: 1, 2, 4, 8"):
        predict(problem(), Plan(TrainLayout(tp=4), (16,)), ALIKE)


@given(problems(), histories(), st.data())
def test_one_more_replica_of_a_degree_that_is_there_never_slows(problem, sizes, data):
    of = StepModel(problem, sizes)
    counts = data.draw(st.lists(st.integers(0, 5), min_size=len(of.tp), max_size=len(of.tp)))
    present = [i for i, count in enumerate(counts) if count]
    if present:
        more = list(counts)
        more[data.draw(st.sampled_from(present))] += 1
        assert (rows(of, *more) <= rows(of, *counts) * (1 + 1e-9)).all()


@given(problems(), histories())
def test_no_replicas_take_for_ever_and_some_do_not(problem, sizes):
    of = StepModel(problem, sizes)
    num = len(of.tp)
    assert (of.rollout(np.eye(num)) < np.inf).all()
    assert (of.rollout(np.eye(num)) > 0).all()
