"""A verl job without verl or Ray: servers with a deterministic model, and a transport that delays calls at random."""

import asyncio
import random
import zlib
from collections import Counter
from pathlib import Path

from benchmarks.frameworks.verl_calls import Output, StandInJob
from executor.verl.turns import Engines, ServerLeft, Turn
from libra.core.ids import EndReason
from libra.record.reader import Run

FAULTY = f"{Path(__file__).parent / 'verl_cpu' / 'faulty.py'}:Faulty"
EOS, LETTERS = 0, "$abcdefghijklmnopqrs"
RESPONSE_TOKENS = 40


def decode(token_ids, skip_special_tokens=True):
    return "".join(LETTERS[each] for each in token_ids if each != EOS or not skip_special_tokens)


ENGINES = Engines(4096, RESPONSE_TOKENS, 8192, frozenset({EOS}), False, decode)


def answer(prompt, sampling):
    """Like vLLM, a seed, a frequency penalty and a stop string see only the request's own output."""
    tokens, stops = [], sampling.get("stop", ())
    stop_ids = {*sampling.get("stop_token_ids", ()), *(() if sampling.get("ignore_eos") else [EOS])}
    while len(tokens) < sampling.get("max_tokens", RESPONSE_TOKENS):
        own = len(tokens) * bool(sampling.get("seed") or sampling.get("frequency_penalty"))
        tokens.append((zlib.crc32(bytes(prompt + tokens)) + own) % len(LETTERS))
        if tokens[-1] in stop_ids or (stops and any(stop in decode(tokens) for stop in stops)):
            break
    return Output(tokens, [-float(each) for each in tokens], num_preempted=1)


def prompt_of(number):
    return [1 + number // 19**place % 19 for place in range(4)]


class Job(StandInJob):
    """requests: how many each server has got; those that verl itself routed count under None."""

    def __init__(self, out, **settings):
        super().__init__(out, **settings)
        self.out, self.version, self.requests, self._random = out, 0, Counter(), random.Random(0)

    async def _delay(self):
        for _ in range(self._random.randrange(4)):
            await asyncio.sleep(0)

    async def exchange(self, worker, messages):
        await self._delay()
        reply = await super().exchange(worker, messages)
        await self._delay()
        return reply

    async def send(self, route, prompt, sampling):
        if route and route.server not in self.servers:
            raise ServerLeft
        self.requests[route and route.server] += 1
        await self._delay()
        output = answer(prompt, sampling)
        output.extra_fields = dict.fromkeys(
            ("global_steps", "min_global_steps", "max_global_steps"), self.version
        )
        return output

    async def call(self, sample, prompt, **sampling):
        return await sample.generate(Turn(ENGINES, prompt, sampling), self.send)

    async def single_turn(self, sample, number, **sampling):
        try:
            output = await self.call(sample, prompt_of(number), **sampling)
            sample.end(number % 3)
            return output
        finally:
            sample.end()

    async def step(self, num_groups=4, **sampling):
        """Run a step of single turns, and return its outputs."""
        samples = self.submit(num_groups, self.version)
        outputs = await asyncio.gather(
            *(self.single_turn(each, i, **sampling) for i, each in enumerate(samples))
        )
        await self.settle()
        self.version += 1
        return outputs

    def record(self):
        self.attempt.close(EndReason.COMPLETED)
        return Run.open(self.out / "attempts" / "001")


def whole_answers(count, **sampling):
    return [answer(prompt_of(number), sampling).token_ids for number in range(count)]


def tokens_of(outputs):
    return [each.token_ids for each in outputs]
