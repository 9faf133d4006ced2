"""Replicas that come while a run goes on: whether they can, and on which GPUs."""

import asyncio

import pytest

from executor.engines.launch import ReplicaPlan
from executor.engines.replica_state import ReplicaStates
from libra.core.actions import StartReplica
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId


def lives(*plans: tuple[int, ...], gpus=(range(2, 8), range(8)), launches_more=True) -> ReplicaStates:
    """Replicas 0, 1, ... on these GPUs, up; the trainer has GPUs 0 and 1."""
    made = [ReplicaPlan(ReplicaId(i), len(plan), NodeId(0), plan) for i, plan in enumerate(plans)]
    found = ReplicaStates(made, gpus, 4, launches_more=launches_more)
    for life in found.values():
        life.replica = object()
    return found


def start(replica: int, tp: int) -> StartReplica:
    return StartReplica(ReplicaId(replica), tp, NodeId(0), "")


def test_a_new_replica_gets_gpus_that_nobody_has():
    known = lives((2, 3), (4,))
    assert known.begin_start(start(7, 2)).plan.gpus == (5, 6)
    assert known.begin_start(start(8, 1)).plan.gpus == (7,)
    with pytest.raises(UserError, match=r"^0 GPUs of node 0 are free, and the replica needs 1$"):
        known.begin_start(start(9, 1))
    assert ReplicaId(9) not in known


def test_a_replica_comes_back_to_its_gpus_unless_another_has_them():
    known = lives((2, 3), (4, 5))
    known[ReplicaId(0)].replica = known[ReplicaId(1)].replica = None
    assert known.begin_start(start(1, 2)).plan.gpus == (4, 5)
    assert known.begin_start(start(7, 1)).plan.gpus == (2,)
    assert known.begin_start(start(0, 2)).plan.gpus == (3, 6)


def test_gpus_of_the_same_index_on_another_node_are_others():
    assert lives((2, 3)).begin_start(StartReplica(ReplicaId(7), 4, NodeId(1), "")).plan.gpus == (0, 1, 2, 3)


def test_on_a_cpu_there_is_nothing_to_share():
    assert lives((), gpus=()).begin_start(start(7, 2)).plan.gpus == ()


def test_engines_that_others_start_do_not_become_more():
    with pytest.raises(UserError, match=r"cannot add externally started engines$"):
        lives((2,), launches_more=False).begin_start(start(7, 1))


def test_a_new_engine_waits_until_the_one_before_has_left_its_gpus():
    async def test() -> None:
        known = lives((2, 3), (4,))
        left = asyncio.Event()
        known[ReplicaId(0)].replica = None
        known[ReplicaId(0)].going = asyncio.create_task(left.wait())
        known[ReplicaId(1)].going = asyncio.create_task(asyncio.Event().wait())  # on another GPU
        waits = asyncio.create_task(known.wait_room(known.begin_start(start(7, 2))))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not waits.done()
        left.set()
        await waits
        known[ReplicaId(1)].going.cancel()

    asyncio.run(test())
