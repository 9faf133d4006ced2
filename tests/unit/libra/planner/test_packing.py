"""Placements: what is kept, what moves, and what cannot be."""

import pytest

from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout
from libra.planner.placement import PlacedReplica, Placement, adopt, place
from tests.support.gpu_backend import plan

TWO_NODES = ClusterConfig(2, 8)
SIX_NODES = ClusterConfig(6, 8)


def where(placement: Placement) -> list[tuple[int, int, int]]:
    """(id, TP, node) of each replica."""
    return [(each.replica_id, each.tp, each.node_id) for each in placement.replicas]


def test_replicas_fill_nodes_from_the_first_and_the_trainer_gets_whole_ones():
    placed = place(plan(32, 4, 4, 2, 2, 2, 2, tp=4), SIX_NODES)
    assert where(placed) == [(0, 4, 0), (1, 4, 0), (2, 2, 1), (3, 2, 1), (4, 2, 1), (5, 2, 1)]
    assert {node: len(gpus) for node, gpus in placed.trainer_by_node().items()} == {2: 8, 3: 8, 4: 8, 5: 8}
    assert placed.idle == ()
    assert str(place(plan(4, 2), ClusterConfig())) == "trainer: 4 on node 0; replica 0 (TP 2, node 0); 2 idle"


def test_replicas_that_both_plans_have_stay_where_they_are():
    """The trainer grows by a node: of the many TP 2, those go that make one free."""
    before = place(plan(32, 4, 2, 2, 2, 2, 2, 2, tp=4), SIX_NODES)
    assert [node for _, _, node in where(before)] == [0, 0, 0, 1, 1, 1, 1]
    after = place(plan(40, 4, 2, 2, tp=4), SIX_NODES, before)
    assert after.replicas == before.replicas[:3]
    assert set(before.trainer) < set(after.trainer)


def test_a_trainer_that_shrinks_gives_up_what_it_has_of_a_node_before_whole_ones():
    before = place(plan(12, 4, tp=4), TWO_NODES)
    assert [len(gpus) for gpus in before.trainer_by_node().values()] == [4, 8]
    after = place(plan(8, 4, 4, tp=4), TWO_NODES, before)
    assert list(after.trainer_by_node()) == [1]
    assert after.replicas == (*before.replicas, PlacedReplica(1, 0, (4, 5, 6, 7)))


def test_something_small_moves_for_something_large():
    """One TP 2 on each node, and a trainer that needs a whole one: the younger replica gets a new id elsewhere."""
    before = adopt(TrainLayout(), TWO_NODES, [(0, 2, 0), (1, 2, 1)])
    after = place(plan(8, 2, 2, tp=8), TWO_NODES, before)
    assert where(after) == [(1, 2, 1), (2, 2, 1)]
    assert list(after.trainer_by_node()) == [0]


def test_ids_are_not_used_again():
    first = place(plan(8, 4, 4), TWO_NODES)
    second = place(plan(8, 8), TWO_NODES, first)
    third = place(plan(8, 4, 4), TWO_NODES, second)
    assert [id_ for each in (first, second, third) for id_, _, _ in where(each)] == [0, 1, 2, 3, 4]


def test_beside_the_old_replicas_new_ones_get_only_what_is_free():
    before = place(plan(4, 4), TWO_NODES)
    after = place(plan(4, 2, 2), TWO_NODES, before, beside=True)
    old = set(before.replicas[0].gpus)
    assert all(old.isdisjoint(replica.gpus) for replica in after.replicas)
    full = place(plan(8, 4, 4), TWO_NODES)
    with pytest.raises(UserError, match="no node has room for a replica of TP 8, beside the old replicas"):
        place(plan(8, 8), TWO_NODES, full, beside=True)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: place(plan(16, 1), TWO_NODES), "takes 17 GPUs and the cluster has 16; use a smaller plan"),
        (
            lambda: place(plan(1, 16), ClusterConfig(3, 6)),
            "no node has room for a replica of TP 16, though there",
        ),
        (
            lambda: adopt(TrainLayout(), TWO_NODES, [(0, 8, 0), (1, 1, 0)]),
            "replica 1 of TP 1 does not fit on nod",
        ),
        (lambda: adopt(TrainLayout(), TWO_NODES, [(0, 1, 2)]), "replica 0 of TP 1 does not fit on node 2"),
        (
            lambda: adopt(TrainLayout(tp=8), TWO_NODES, [(0, 1, 0), (1, 1, 1)]),
            "no node has room for 8 GPUs of the tr",
        ),
    ],
)
def test_what_cannot_be_placed_says_why(make, message):
    with pytest.raises(UserError, match=message):
        make()


@pytest.mark.parametrize(
    ("trainer", "replicas", "message"),
    [
        ((0, 1), [(0, 0, (1, 2))], "GPU 1 belongs to the trainer and to replica 0"),
        ((0,), [(0, 0, (2,)), (1, 0, (2,))], "GPU 2 belongs to replica 0 and to replica 1"),
        ((0,), [(0, 0, (7, 8))], "replica 0 .* does not lie on its node"),
        ((0,), [(0, 0, (8,))], "does not lie on its node"),
        ((0,), [(0, 0, ())], "does not lie on its node"),
        ((16,), [], "the trainer has GPU 16 of a cluster with 16"),
        ((0,), [(3, 0, (1,)), (2, 0, (2,))], r"replicas \[3, 2\] must ascend"),
        ((0,), [(9, 0, (1,))], "stay below 9"),
        ((), [], "the trainer has 0 GPUs and needs 1"),
    ],
)
def test_a_placement_that_breaks_its_rules_cannot_be_made(trainer, replicas, message):
    placed = tuple(PlacedReplica(*replica) for replica in replicas)
    with pytest.raises(ValueError, match=message):
        Placement(2, 8, TrainLayout(), trainer, placed, next_replica_id=9)
