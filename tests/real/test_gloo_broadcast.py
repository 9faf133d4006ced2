"""The broadcast of a direct weight sync on CPUs, among real gloo groups in threads."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from executor.trainer.communicators import GlooCommunicator

pytestmark = pytest.mark.real


def members_of(pool, size):
    store = dist.HashStore()
    groups = pool.map(
        lambda rank: dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=60)), range(size)
    )
    return [GlooCommunicator(group) for group in groups]


@pytest.mark.parametrize(("size", "source"), [(2, 0), (3, 0), (4, 0), (4, 2)])
def test_every_member_gets_the_bytes_of_the_source(size, source):
    with ThreadPoolExecutor(size) as pool:
        members = members_of(pool, size)
        for shape in ((0,), (), (3, 5), (2**16 + 1,), (5_000_001,)):
            sent = torch.randn(shape, generator=torch.Generator().manual_seed(0))
            held = [sent.clone() if rank == source else torch.zeros(shape) for rank in range(size)]
            list(pool.map(lambda member, tensor: member.broadcast(tensor, source), members, held))
            assert all(torch.equal(tensor, sent) for tensor in held)


def test_an_abort_ends_the_wait_for_a_member_that_never_takes_part():
    with ThreadPoolExecutor(3) as pool:
        source, silent, last = members_of(pool, 3)
        waiting = [pool.submit(member.broadcast, torch.zeros(2**20), 0) for member in (source, last)]
        while not all(each.running() for each in waiting):
            time.sleep(0.01)
        for member in (source, last, silent):
            member.destroy()
        assert all(isinstance(each.exception(), RuntimeError) for each in waiting)
