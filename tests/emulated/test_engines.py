"""One engine of the GPU packages, with two attention ranks."""

import asyncio
import time
from contextlib import asynccontextmanager, closing

import pytest

from executor.engines.command import Transfer, find_vllm
from executor.engines.http.client import EngineClient, is_up
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.ids import ReplicaId
from tests.support.fake_run import this_machine
from tests.support.hostgpu.runs import PYTHON, tiny_model

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("default"),
    pytest.mark.usefixtures("gpus"),
]


@asynccontextmanager
async def two_ranks(folder):
    model = tiny_model(folder / "model", num_experts=4, experts_per_token=4)
    config = EnginesConfig(python=PYTHON, dtype="bfloat16")
    engine = EngineConfig(max_num_seqs=8, max_num_batched_tokens=64, enforce_eager=True)
    with closing(this_machine()) as machine:
        launcher = VllmLauncher(
            machine, find_vllm(PYTHON), config, engine, max_model_len=32, gpu_memory_utilization=0.9,
            transfer=Transfer.DISK, log_folder=folder, attention_dp=((2, 2),),
        )  # fmt: skip
        running = await launcher.launch(ReplicaPlan(ReplicaId(0), 2, gpus=(0, 1)), str(model))
        try:
            async with new_session() as session:
                client = EngineClient(running.base_url, session, time.monotonic)
                while not await is_up(client):
                    assert running.process.returncode is None, running.log_tail(60)
                    await asyncio.sleep(0.5)
                yield client, session
        finally:
            await running.stop(10.0)


def test_each_rank_has_its_own_seed_and_both_routes_give_the_same_logprobs(tmp_path):
    async def story():
        async with two_ranks(tmp_path) as (client, session):
            model = await client.prepare()
            assert (client.fallback, model.num_ranks) == ("", 2)
            asked = {"method": "libra_random_streams"}
            async with session.post(f"{client.base_url}/collective_rpc", json=asked) as answer:
                streams = (await answer.json())["results"]

            async def by_the_stock_route():
                body = {"prompt": [1, 2, 3], "max_tokens": 6, "temperature": 0, "logprobs": 0}
                body |= {"model": model.name, "ignore_eos": True}
                async with session.post(f"{client.base_url}/v1/completions", json=body) as answer:
                    return (await answer.json())["choices"][0]["logprobs"]["token_logprobs"]

            turns = [
                GenerateRequest(f"turn-{rank}", [1, 2, 3], 6, temperature=0.0, ignore_eos=True, dp_rank=rank)
                for rank in (0, 1)
            ]
            return streams, await asyncio.gather(by_the_stock_route(), *map(client.generate, turns))

    streams, (stock, *ours) = asyncio.run(story())
    print(streams)
    assert [each["rank"] for each in streams] == [0, 1]
    assert len({each["torch"] for each in streams}) == len({each["numpy"] for each in streams}) == 2
    for result in ours:
        assert list(result.logprobs) == pytest.approx(stock, abs=0.05)
