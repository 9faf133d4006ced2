"""How many replicas the trainer borrows, and which: on a trainer that takes much longer than rollout."""

from dataclasses import replace

import pytest

from libra.cost.training.layout import TrainLayout
from libra.planner.config import PlannerConfig
from libra.planner.elastic.pool import HybridPool
from libra.planner.placement import adopt
from libra.planner.problem import Constraints
from libra.policies.replanning.lending import Borrower
from tests.support.gpu_backend import COSTS
from tests.support.small_plans import history, problem
from tests.unit.libra.policies.board import Board

SIZES = history(output=(400, 500, 600), prompt=20_000, waits_s=0.1)
"""Long prompts and short answers: much to train on, little to generate."""


def borrower(total_steps: int = 100, mixes=(), **settings) -> Borrower:
    config = PlannerConfig(elastic_hybrid_planning_enabled=True, **settings)
    # The long prompts fit into the caches and stay there, so rollout has little to do.
    given = problem(num_nodes=2, max_head_offpolicyness=50, recomputes_after_load=False)
    roomy = tuple(replace(each, kv_capacity_tokens=10_000_000) for each in given.replicas)
    asked = replace(given, replicas=roomy, constraints=Constraints(mixes=mixes))
    return Borrower(config, asked, COSTS, total_steps)


def situation(*degrees: int, train_gpus: int = 1, **settings) -> tuple[Board, HybridPool]:
    """These replicas on one node, and a trainer on another."""
    board = Board(degrees, node_gpus=(0, train_gpus))
    replicas = [(r.replica_id, r.tp, r.node_id) for r in board.state.replicas.values()]
    cluster = type("Cluster", (), {"num_nodes": 2, "gpus_per_node": 8})
    placement = adopt(TrainLayout(dp=train_gpus), cluster, replicas)
    return board, HybridPool(placement, PlannerConfig(elastic_hybrid_planning_enabled=True, **settings))


def test_it_borrows_what_pays_and_the_published_rule_all_there_is():
    board, pool = situation(1, 1, 1, 1, 1, 1)
    paying, live = borrower().signal(10, pool, SIZES, 0.0, board.state)
    assert 1 <= paying.num_replicas <= 5 == pool.capacity(live)
    published, _ = borrower(elastic_hybrid_rule="published").signal(10, pool, SIZES, 0.0, board.state)
    assert published.num_replicas == 5
    assert published.reason.startswith("training takes")


def test_the_published_rule_lends_what_a_plan_wants_and_nothing_under_pressure():
    board, pool = situation(1, 1, 1, 1, 1, 1)
    published = borrower(elastic_hybrid_rule="published")
    published.planned_train_gpus = 3
    assert published.signal(10, pool, SIZES, 0.0, board.state)[0].num_replicas == 2
    assert published.signal(10, pool, SIZES, 0.9, board.state)[0].num_replicas == 0


@pytest.mark.parametrize(("step", "borrows"), [(10, True), (99, False)])
def test_nothing_is_borrowed_for_the_last_step(step, borrows):
    board, pool = situation(1, 1, 1, 1, 1, 1)
    signal, _ = borrower().signal(step, pool, SIZES, 0.0, board.state)
    assert (signal.num_replicas > 0) == borrows


@pytest.mark.parametrize(("train_gpus", "lends_early"), [(1, True), (2, False), (4, False)])
def test_while_only_short_trajectories_are_known_a_loan_needs_a_large_gain(train_gpus, lends_early):
    """One more GPU halves the steps of a trainer of one, takes just under a third off two, a fifth off four."""
    board, pool = situation(1, 4, train_gpus=train_gpus, elastic_hybrid_max_workers=1)
    early, settled = (
        borrower().signal(10, pool, SIZES, 0.0, board.state, settled=each)[0] for each in (False, True)
    )
    assert (early.num_replicas, settled.num_replicas) == (lends_early, 1)


def test_small_and_idle_replicas_go_first():
    board, _ = situation(2, 1, 1, 4)
    (trajectory,) = board.arrive(0)
    board.begin(trajectory)
    board.submit(trajectory, 1)
    assert borrower().lendable(board.state) == [2, 1, 0, 3]


def test_a_router_with_buckets_keeps_a_replica_of_each_degree():
    board, _ = situation(2, 1, 1, 4)
    assert borrower(mixes=((1, 2, 4),)).lendable(board.state) == [1]
