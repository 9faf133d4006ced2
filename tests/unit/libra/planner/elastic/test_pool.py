"""The elastic hybrid pool: a replica that trains for a while, step by step, and everything that sends it back."""

import math

import pytest

from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.planner.elastic.config import ElasticHybridConfig
from libra.planner.elastic.loan import LoanState, Order
from libra.planner.elastic.pool import BorrowSignal, HybridPool
from libra.planner.placement import place
from libra.planner.transition import plan_transition
from tests.support.gpu_backend import plan, round_costs

NODES = ClusterConfig(3, 8)
ON_THE_WAY = (LoanState.REQUESTED, LoanState.FETCHING_STATE, LoanState.ZERO_SYNC, LoanState.ACTIVATING)


class Planner:
    """A pool whose trainer has TP 4 on 8 GPUs, and who plans for it."""

    def __init__(self, *rollout_tp: int, train=8, **config) -> None:
        settings = {f"elastic_hybrid_{name}": setting for name, setting in config.items()}
        self.pool = HybridPool(
            place(plan(train, *rollout_tp, tp=4), NODES),
            ElasticHybridConfig(**{"elastic_hybrid_planning_enabled": True, **settings}),
        )
        self.live = [replica.replica_id for replica in self.pool.placement.replicas]

    def wants(self, num: int, step: int = 0, now: float = 0.0) -> tuple[Order, ...]:
        return self.pool.follow(now, BorrowSignal(step, num, "wanted"), self.live)

    def all_report(self, order: Order) -> tuple[Order, ...]:
        """All members have done what the order asks."""
        return self.pool.report(order.generation, order.state)

    def until(self, state: LoanState, order: Order) -> Order:
        """The order with which a loan enters a state."""
        while order.state is not state:
            (order,) = self.all_report(order)
        return order


def states(orders) -> list[tuple[int, str]]:
    return [(order.generation, str(order.state)) for order in orders]


def test_a_replica_joins_in_five_states_and_comes_back_in_two():
    planner = Planner(4, 4, 4, 4)
    core = planner.pool.placement.trainer
    (order,) = planner.wants(1)
    seen = [order.state]
    while order.state is not LoanState.ACTIVE:
        (order,) = planner.all_report(order)
        seen.append(order.state)
    assert seen == [*ON_THE_WAY, LoanState.ACTIVE]
    assert planner.pool.loans[1].deadline_s == math.inf
    (order,) = planner.wants(0)
    assert order.state is LoanState.RETURNING
    assert states(planner.all_report(order)) == [(1, "returned")]
    assert dict(planner.pool.loans) == {}
    assert planner.pool.placement.trainer == core


@pytest.mark.parametrize("state", [*ON_THE_WAY, LoanState.ACTIVE])
@pytest.mark.parametrize("what", ["cancel", "too late", "swap"])
def test_whatever_happens_all_members_go_back_together(state, what):
    planner = Planner(4, 2, 2)
    pool = planner.pool
    order = planner.until(state, planner.wants(1)[0])
    match what:
        case "cancel":
            orders = pool.cancel(1.0, 1)
        case "too late":
            orders = pool.on_time(179.0)
            assert orders == ()
            orders = pool.on_time(180.0)
        case _:
            wanted = plan_transition(pool.placement, plan(12, 4, 4, tp=4), round_costs())
            orders = pool.make_way(1.0, wanted)
    if what == "too late" and state is LoanState.ACTIVE:
        assert orders == ()
        return
    assert [(each.state, each.replicas) for each in orders] == [(LoanState.RETURNING, order.replicas)]
    assert planner.all_report(order) == ()
    assert states(planner.all_report(orders[0])) == [(1, "returned")]


def test_members_that_do_not_leave_are_told_again():
    planner = Planner(4, 4, join_timeout_s=10.0)
    planner.wants(1)
    (back,) = planner.pool.cancel(5.0, 1)
    assert planner.pool.loans[1].deadline_s == 15.0
    assert states(planner.pool.on_time(15.0)) == [(1, "returning")]
    assert planner.pool.loans[1].deadline_s == 25.0
    assert states(planner.all_report(back)) == [(1, "returned")]


def test_capacity_is_what_live_replicas_leave():
    """0 for max_workers is no cap. One replica always serves, and as many GPUs as are asked for."""
    assert Planner(4, 4, 4, 4).pool.capacity(range(4)) == 3
    assert Planner(4, 4, 4, 4).pool.capacity([0, 2]) == 1
    assert Planner(4, 4, 4, 4, min_rollout_gpus=8).pool.capacity(range(4)) == 2
    assert Planner(4, 4, 4, 4, max_workers=1).pool.capacity(range(4)) == 1
    assert Planner(4, 4, 4, 4, planning_enabled=False).pool.capacity(range(4)) == 0
    assert Planner(8, 2, 2, 1).pool.capacity(range(4)) == 3
    planner = Planner(4, 4, 4, 4)
    planner.wants(2)
    assert planner.pool.capacity(planner.live) == 3


def test_a_large_replica_makes_two_of_the_trainers_or_none():
    """Not more than wanted when lending, not fewer when calling back."""
    planner = Planner(8, 2)
    assert planner.wants(1) == ()
    (order,) = planner.wants(2)
    assert planner.pool.num_lent == 2
    assert planner.wants(1) == ()
    assert states(planner.wants(0)) == [(order.generation, "returning")]


def test_the_outlook_is_what_comes_of_it():
    """Of a trainer of TP 4 x DP 2, and replicas of which two small ones make one of the trainer's."""
    planner = Planner(4, 2, 2)
    for num, serving in ((0, (4, 2, 2)), (1, (2, 2)), (5, (2, 2))):
        seen = planner.pool.outlook(num, planner.live)
        assert (seen.train.tp, seen.train.dp, seen.rollout_tp) == (4, 2 + min(num, 1), serving)
    (order,) = planner.wants(1)
    assert planner.pool.outlook(1, planner.live).rollout_tp == (2, 2)
    planner.until(LoanState.ACTIVE, order)
    back = planner.pool.outlook(0, planner.live)
    assert back == planner.pool.placement.plan
    assert planner.pool.num_lent == 1  # looking changes nothing


def test_the_first_in_line_are_lent_and_the_last_lent_come_back_first():
    planner = Planner(4, 4, 4, 4)
    planner.live = [2, 0, 1, 3]
    assert [order.replicas[0].replica_id for order in planner.wants(3)] == [2, 0, 1]
    planner.until(LoanState.ACTIVE, Order(3, LoanState.REQUESTED, (planner.pool.placement.replicas[1],), ""))
    assert [order.replicas[0].replica_id for order in planner.wants(1)] == [0, 2]


def test_a_signal_that_nobody_renews_ends():
    planner = Planner(4, 4, signal_ttl_steps=3)
    planner.wants(1, step=10)
    assert planner.pool.on_train_step(0.0, 13) == ()
    planner.wants(1, step=11)
    assert planner.pool.on_train_step(0.0, 14) == ()
    assert states(planner.pool.on_train_step(0.0, 15)) == [(1, "returning")]
    assert planner.pool.on_train_step(0.0, 16) == ()


def test_an_older_signal_is_not_heard():
    planner = Planner(4, 4)
    planner.wants(1, step=10)
    assert planner.wants(0, step=9) == ()
    assert planner.pool.num_lent == 1


def test_a_swap_waits_for_the_loans_that_it_touches():
    """Of three replicas of TP 4 one is replaced; the other two go on training if they are the ones on loan."""
    planner = Planner(4, 4, 4)
    pool = planner.pool
    swap = plan_transition(pool.placement, plan(8, 4, 4, 2, tp=4), round_costs())
    (gone,) = set(pool.placement.replicas) - set(swap.after.replicas)
    planner.live = [gone.replica_id, *(each for each in planner.live if each != gone.replica_id)]
    planner.wants(2)
    (order,) = pool.make_way(0.0, swap)
    assert (order.state, order.replicas) == (LoanState.RETURNING, (gone,))
    with pytest.raises(UserError, match="a change of plans is in progress; wait for it to finish"):
        pool.make_way(0.0, swap)
    assert not pool.way_is_clear
    planner.all_report(order)
    assert pool.way_is_clear
    assert planner.wants(2) == ()  # it will stop, so the third has to serve
    pool.settle(swap.after)
    assert pool.placement == swap.after
    assert pool.num_lent == 1


def test_nothing_is_lent_while_the_trainer_changes():
    planner = Planner(4, 4, 4)
    planner.wants(2)
    swap = plan_transition(planner.pool.placement, plan(12, 4, 4, tp=4), round_costs())
    orders = planner.pool.make_way(0.0, swap)
    assert states(orders) == [(2, "returning"), (1, "returning")]
    assert planner.pool.capacity(planner.live) == 0
    for order in orders:
        planner.all_report(order)
    planner.pool.settle(swap.after)
    assert planner.pool.capacity([each.replica_id for each in swap.after.replicas]) == 1


def test_a_swap_that_took_what_is_on_loan_is_a_defect():
    planner = Planner(4, 4)
    planner.wants(1)
    with pytest.raises(ValueError, match="has taken replicas that are on loan"):
        planner.pool.settle(place(plan(8, 2, tp=4), NODES))


def test_a_plan_under_which_the_set_size_is_wrong_is_refused_and_changes_nothing():
    planner = Planner(4, 4, replica_size_gpus=4)
    planner.wants(1)
    other = plan_transition(planner.pool.placement, plan(8, 4, 4, tp=8), round_costs())
    with pytest.raises(
        UserError, match="replica_size_gpus: 4 is not the trainer's TP 8 x PP 1 x CP 1, 8 GPUs"
    ):
        planner.pool.make_way(0.0, other)
    assert planner.pool.num_lent == 1
    assert planner.pool.way_is_clear
