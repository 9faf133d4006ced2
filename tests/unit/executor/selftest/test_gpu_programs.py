"""The self-test's programs on the GPUs, on mocks: the timing of links, and the probe of the driver."""

import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from executor.selftest import hosts
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu

torch = pytest.importorskip("torch")
GPUS, CARD_BYTES_PER_S = 4, 50e9


class Network:
    """A transfer has a share of its card for each GPU of its node that is in step with it.

    GPUs are in step only in the first transfer after a barrier. Making a connection puts them out of step.
    """

    def __init__(self, num_nodes):
        self.size, self.me = num_nodes * GPUS, threading.local()
        self.all = threading.Barrier(self.size, timeout=60)
        self.values, self.known = {}, defaultdict(threading.Event)
        self.lock = threading.Lock()

    def barrier(self):
        self.all.wait()
        self.me.in_step = True

    def transfer(self, tensor, **_):
        self.me.now_s += tensor.nbytes / CARD_BYTES_PER_S * (GPUS if self.me.in_step else 1)
        self.me.in_step = False

    def all_reduce(self, tensor, group):
        self.me.now_s += tensor.nbytes / 250e9

    def event(self, key):
        with self.lock:
            return self.known[key]

    def set(self, key, value):
        self.values[key] = value
        self.event(key).set()

    def get(self, key):
        assert self.event(key).wait(60)
        return self.values[key]


@pytest.mark.parametrize("num_nodes", [2, 3])
def test_a_card_that_four_gpus_share_is_named(monkeypatch, num_nodes):
    from executor.trainer import round_trip

    net = Network(num_nodes)
    dist = SimpleNamespace(get_rank=lambda: net.me.rank, get_world_size=lambda: net.size, new_group=tuple)
    dist.barrier, dist.all_reduce, dist.send, dist.recv = (
        net.barrier,
        net.all_reduce,
        net.transfer,
        net.transfer,
    )
    monkeypatch.setattr(round_trip, "dist", dist)
    monkeypatch.setattr(round_trip, "time", SimpleNamespace(perf_counter=lambda: net.me.now_s))
    monkeypatch.setitem(round_trip._MAX_BYTES, "meta", 2**28)
    nodes = [range(first, first + GPUS) for first in range(0, net.size, GPUS)]

    def rank(number):
        net.me.rank, net.me.now_s, net.me.in_step = number, 0.0, False
        return round_trip.time_links(net, nodes, "meta")

    with ThreadPoolExecutor(net.size) as pool:
        rows, *_ = pool.map(rank, range(net.size))
    found = [
        hosts.Link(f"n{row['source']}", f"n{row['target']}", row["bytes_per_s"], row.get("gpu"))
        for row in rows
    ]
    between = [each.bytes_per_s for each in found if not each.is_inside]
    assert between == pytest.approx([CARD_BYTES_PER_S / GPUS] * (GPUS * num_nodes * (num_nodes - 1)))
    verdict = hosts.judge(found, find_gpu("H100"), "")
    assert verdict.word == "warning"
    assert "has 100 Gbit/s, where H100 should reach" in verdict.found


def test_an_old_driver_gets_a_route_that_keeps_torch_and_vllm(monkeypatch):
    from executor.trainer.gpu_probe import check_gpu

    def refuse():
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 12040). Please update")

    monkeypatch.setattr(torch.cuda, "init", refuse)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    with pytest.raises(
        UserError, match=r"need a driver for CUDA 13.0.*'cuda-compat>=13.0'.* LD_LIBRARY_PATH="
    ):
        check_gpu(0)
