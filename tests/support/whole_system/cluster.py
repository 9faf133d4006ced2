"""Mock nodes that start mock engines, and an in-memory replacement for the HTTP session that reaches them."""

import asyncio
import contextlib
import itertools
import json
from types import SimpleNamespace

from tests.support.whole_system.engine import Engine, Refusal
from tests.support.whole_system.scheduler import Sequence


class Cluster:
    """The `Launcher` of one command. engines: all that were started, by their port. trainer: the current one."""

    def __init__(self, scene):
        self.scene = scene
        self.nodes = [_Node(self, number) for number in range(scene.job.get("cluster.num_nodes"))]
        self.engines, self.trainer = {}, None
        self.session = SimpleNamespace(request=self._request)
        self.ports = itertools.count(1)
        self.preempted = asyncio.Event()

    @property
    def alive(self):
        return [each for each in self.engines.values() if each.is_alive]

    def node(self, node_id):
        return self.nodes[node_id]

    async def roll_call(self):
        pass

    @contextlib.asynccontextmanager
    async def _request(self, method, url, data=None, params=None, headers=None):
        port, _, path = url.rpartition(":")[2].partition("/")
        engine, status = self.engines[int(port)], 200
        try:
            answer = await engine.answer(f"/{path}", data and json.loads(data.decode()), params or {})
        except Refusal as refusal:
            status, answer = 500, {"error": {"message": str(refusal), "code": 500}}
        if not isinstance(answer, Sequence):
            yield _whole_response(status, answer)
            return
        try:
            content = SimpleNamespace(iter_any=lambda: _events(answer))
            yield SimpleNamespace(status=200, content_type="text/event-stream", content=content)
        finally:  # vLLM drops a request whose connection closes.
            engine.scheduler.close(answer)


def _whole_response(status, answer):
    async def read():
        return (answer if isinstance(answer, str) else json.dumps(answer)).encode()

    return SimpleNamespace(status=status, content_type="application/json", read=read)


async def _events(sequence):
    while (message := await sequence.messages.get()) is not None:
        if isinstance(message, Exception):
            raise message
        yield b"data: " + json.dumps(message).encode() + b"\n\n"
    yield b"data: [DONE]\n\n"


class _Node:
    def __init__(self, cluster, number):
        self._cluster, self.number = cluster, number
        self.name = self.address = f"mock{number}"

    async def take_port(self):
        return next(self._cluster.ports)

    any_port = take_port

    async def give_back(self, port):
        pass

    async def start(self, program):
        cluster = self._cluster
        taken = {
            gpu for each in cluster.alive if each.node is self and not each.discarded for gpu in each.gpus
        }
        cluster.scene.require(taken.isdisjoint(program.gpus), "two engines share a GPU")
        engine = Engine(program, self, cluster)
        cluster.engines[int(engine.flag("--port"))] = engine
        if cluster.scene.strikes("launch_fails"):
            engine.kill()
        return engine
