"""A recorded verl job in virtual time, whose engines and trainer have known costs, and none of the simulator's code.

Its clients, its refilling under `filter_groups` and its asynchronous mode behave as those of verl 0.9.1 do.
"""

import asyncio
import dataclasses
import itertools
import random
from unittest import mock

from benchmarks.frameworks import verl_calls as calls
from executor.verl.link import GroupArrived
from executor.verl.turns import WATCHED, WatchedSample, watching
from libra.core.ids import EndReason

PROMPT_TOKENS, POLL_S = 100, 2.0
FILTERING = {"algorithm.filter_groups.enable": True, "algorithm.filter_groups.metric": "acc"}


class Server:
    """Decodes all its requests together. A step takes 12 ms, and 0.1 ms more for each of them."""

    def __init__(self):
        self.requests, self.version, self.is_open = [], 0, asyncio.Event()
        self.is_open.set()
        self.load, self._task = 0, None

    async def generate(self, num_tokens):
        await self.is_open.wait()
        request = {"wanted": num_tokens, "done": 0, "end": asyncio.get_running_loop().create_future()}
        self.requests.append(request)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._decode())
        reason = await request["end"]
        return calls.Output(
            [1] * request["done"], stop_reason=reason, extra_fields={"global_steps": self.version}
        )

    async def _decode(self):
        while batch := list(self.requests):
            count = min(16, *(each["wanted"] - each["done"] for each in batch))
            await asyncio.sleep(count * (0.012 + 0.0001 * len(batch)))
            for each in [each for each in batch if not each["end"].done()]:
                each["done"] += count
                if each["done"] == each["wanted"]:
                    each["end"].set_result("completed")
            self.requests = [each for each in self.requests if not each["end"].done()]

    def abort(self):
        self.is_open.clear()
        for each in self.requests:
            each["end"].set_result("aborted")
        self.requests = []


class Client:
    """Sends a request to the server with the fewest. seen: each one's id, server and tokens."""

    def __init__(self, servers):
        self.servers, self.seen = servers, []

    async def _acquire_server(self, request_id):
        name = min(reversed(self.servers), key=lambda name: self.servers[name].load)
        self.servers[name].load += 1
        return name, self.servers[name]

    async def generate(self, request_id, *, prompt_ids, num_tokens):
        name, server = await self._acquire_server(request_id)
        try:
            output = await server.generate(num_tokens)
        finally:
            server.load -= 1
        self.seen.append((request_id, name, len(output.token_ids)))
        return output


class ResumingClient(Client):
    """Hides an abort from the agent loop."""

    async def generate(self, request_id, *, prompt_ids, num_tokens):
        tokens = []
        while len(tokens) < num_tokens:
            left = num_tokens - len(tokens)
            output = await super().generate(request_id, prompt_ids=prompt_ids + tokens, num_tokens=left)
            tokens += output.token_ids
            await asyncio.sleep(output.stop_reason == "aborted")
        return calls.Output(tokens)


@dataclasses.dataclass
class TimedJob:
    """mean_tokens: of each step's answers. equal_share: of the groups, whose rewards are all equal.

    steps_s and lengths are what the job itself has seen.
    """

    mean_tokens: list
    num_groups: int = 16
    fixed_s: float = 20.0
    token_s: float = 4e-4
    equal_share: float = 0.0
    settings: dict = dataclasses.field(default_factory=dict)
    seed: int = 0
    steps_s: list = dataclasses.field(default_factory=list)
    lengths: dict = dataclasses.field(default_factory=dict)

    def record(self, out, **libra):
        """Run the job, and return the folder of its record."""
        clock, loop = [0.0], asyncio.new_event_loop()
        select = loop._selector.select

        def now():
            return clock[0]

        def jump(timeout):
            clock[0] += timeout or 0.0
            return select(0)

        loop._selector.select = jump
        settings = {"data.train_batch_size": self.num_groups, **self.settings}
        with mock.patch("time.monotonic", now), mock.patch.dict(calls.VERL_SETTINGS, settings):
            loop.run_until_complete(self._run(calls.StandInJob(out, **libra), now))
        loop.close()
        return out

    async def _run(self, job, now):
        self._job, self._random, self._numbers = job, random.Random(self.seed), itertools.count()
        is_async = self.settings.get("trainer.v1.trainer_mode") == "colocate_async"
        servers = {name: Server() for name in job.servers}
        self.client = (ResumingClient if is_async else Client)(servers)
        self.client.__class__ = watching(type(self.client), Client)
        self._groups = []
        self._submit(self.num_groups * is_async, 0)
        for version in range(len(self.mean_tokens)):
            began_s = now()
            self._submit(self.num_groups, version)
            batch = await self._sample(version, drains=not is_async)
            for server in servers.values():
                server.abort()
            await asyncio.sleep(self.fixed_s + self.token_s * sum(tokens for tokens, _ in batch))
            for server in servers.values():
                server.version = version + 1
                server.is_open.set()
            self.steps_s.append(now() - began_s)
        assert not job.failures
        job.attempt.close(EndReason.COMPLETED)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _sample(self, version, drains):
        """Wait for a batch. Each filtered group earns two more, within one batch in flight."""
        kept, credit = [], 0
        while True:
            for group in [each for each in self._groups if each.done()]:
                if drains or len(kept) < self.num_groups:
                    self._groups.remove(group)
                    is_filtered = group.result()[1] and FILTERING.keys() <= self.settings.keys()
                    kept += [] if is_filtered else [group.result()]
                    credit += 2 * is_filtered
            if len(kept) >= self.num_groups and not (drains and self._groups):
                return kept[: self.num_groups]
            if len(kept) < self.num_groups:
                count = max(0, min(credit, self.num_groups - len(self._groups)))
                self._submit(count, version)
                credit -= count
            await asyncio.sleep(POLL_S)

    def _submit(self, count, version):
        self._groups += [asyncio.create_task(self._group(next(self._numbers), version)) for _ in range(count)]

    async def _group(self, number, version):
        link, is_equal = self._job.links[0], self._random.random() < self.equal_share
        link.tell(GroupArrived(str(number), number, calls.GROUP_SIZE, version))
        draws = [self._random.lognormvariate(-0.18, 0.6) for _ in range(calls.GROUP_SIZE)]
        lengths = [min(4096, 1 + int(each * self.mean_tokens[version])) for each in draws]

        async def sample(index, num_tokens):
            WATCHED.set(watched := WatchedSample(link, (str(number), index), version))
            name = number * calls.GROUP_SIZE + index
            await self.client.generate(name, prompt_ids=[1] * PROMPT_TOKENS, num_tokens=num_tokens)
            self.lengths[name] = num_tokens
            watched.end(0 if is_equal else index % 2)

        await asyncio.gather(*itertools.starmap(sample, enumerate(lengths)))
        return sum(lengths) + PROMPT_TOKENS * len(lengths), is_equal
