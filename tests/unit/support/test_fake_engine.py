"""The mock engine's count of waiting requests."""

import asyncio

from tests.support.fake_server import FakeConfig, FakeEngine, Stream


def test_a_request_cancelled_in_its_prefill_leaves_the_others_counted():
    async def consume(engine, name):
        async for _ in engine.run(Stream(name, [1] * 100, 100, 4, frozenset())):
            pass

    async def run():
        engine = FakeEngine(FakeConfig(max_num_seqs=1, prefill_tokens_per_s=0.01))
        first, *others = [asyncio.create_task(consume(engine, name)) for name in "abc"]
        await asyncio.sleep(0)
        first.cancel()
        for _ in range(5):
            await asyncio.sleep(0)
        num_waiting = engine.num_waiting
        for each in others:
            each.cancel()
        await asyncio.gather(first, *others, return_exceptions=True)
        return num_waiting, engine.num_waiting

    assert asyncio.run(run()) == (1, 0)
