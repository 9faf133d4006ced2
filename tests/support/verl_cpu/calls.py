"""Calls through Ray, verl's client and load balancer, and Libra's hooks, without a trainer. Writes found.json.

python -m tests.support.verl_cpu.calls MODEL
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

import hydra
import ray
from omegaconf import OmegaConf
from transformers import AutoTokenizer
from verl.workers.rollout.llm_server import LLMServerClient
from verl.workers.rollout.router import get_router_handle

from executor.verl import hooks
from executor.verl.callback import begin, hook_settings, plain_config
from executor.verl.link import GroupArrived
from executor.verl.turns import Engines, Sample
from libra.core.ids import EndReason
from libra.record.reader import Run
from tests.support import verl_stand_in
from tests.support.verl_cpu import jobs
from tests.support.verl_cpu.server import Server

NUM_CALLS, GROUP_SIZE = 5_000, 8


class StandInServer:
    async def generate(self, prompt_ids, sampling_params, **_):
        await asyncio.sleep(hash(tuple(prompt_ids)) % 10 / 1000)
        return verl_stand_in.answer(prompt_ids, sampling_params)


class Session:
    """A driver and one worker's client."""

    def __init__(self, config, servers, engines, name, /, **settings):
        given = {"out": name, "hardware": "CPU", **settings}
        self.attempt, job = begin(given, plain_config(config))
        OmegaConf.update(config, "libra", hook_settings(self.attempt, job), force_add=True)
        self.balancer, self.out, self._num_groups = get_router_handle(servers), Path(name), 0
        self.client = hooks.start_driver(config, LLMServerClient(config, self.balancer))
        self.link = self.client.connect(engines)

    def start(self, prompts, sampling):
        tasks = []
        for number, prompt in enumerate(prompts):
            if not (index := number % GROUP_SIZE):
                self._num_groups += 1
                self.link.tell(GroupArrived(str(self._num_groups), number, GROUP_SIZE, 0))
            sample = Sample(self.link, (str(self._num_groups), index))
            tasks.append(
                asyncio.create_task(self._call(sample, f"{self._num_groups}-{index}", prompt, sampling))
            )
        return tasks

    async def _call(self, sample, name, prompt, sampling):
        hooks.SAMPLE.set(sample)
        try:
            return await self.client.generate(name, prompt_ids=prompt, sampling_params=sampling)
        finally:
            sample.end(1.0)

    async def record(self):
        await asyncio.sleep(1)
        self.attempt.close(EndReason.COMPLETED)
        return Run.open(self.out / "attempts/001")


async def through_verl(client, prompts, sampling):
    calls = (
        client.generate(str(i), prompt_ids=each, sampling_params=sampling) for i, each in enumerate(prompts)
    )
    return await asyncio.gather(*calls)


def stop_strings(tokenizer, answers, offset):
    """Four texts of two tokens that begin at this offset in a chunk of 3. The model also has tokens without text."""
    pairs = [each[start : start + 2] for each in answers for start in range(offset, len(each) - 1, 3)]
    texts = [[tokenizer.decode([token], skip_special_tokens=True) for token in pair] for pair in pairs]
    return list(dict.fromkeys(a + b for a, b in texts if a and b and (a + b).isascii()))[:4]


async def equality(config, model):
    """Compare chunks of 3 tokens with verl's own whole answers, on the real engines."""
    tokenizer, lengths = AutoTokenizer.from_pretrained(model), (512, 24)
    servers = {each: ray.remote(Server).remote(each, *lengths) for each in jobs.ADDRESSES}
    engines = Engines(*lengths, 2048, frozenset([tokenizer.eos_token_id]), False, tokenizer.decode)
    policy = {"policy": f"{jobs.HERE / 'rebalance.py'}:Rebalance", "config": {"chunk": 3}}
    session = Session(config, servers, engines, "equality", **policy)
    plain, greedy = LLMServerClient(config, session.balancer), {"temperature": 0}
    prompts = [tokenizer.encode(f"{number} times {number * 37} is") for number in range(16)]
    await session.balancer.clear_sticky_cache.remote()  # Libra has to pin the servers again.
    first = [each.token_ids for each in await through_verl(plain, prompts, greedy)]
    cases = {
        "greedy": greedy,
        "seed": {"temperature": 1.0, "seed": 7},
        "frequency penalty": greedy | {"frequency_penalty": 1.5},
        "repetition penalty": greedy | {"repetition_penalty": 1.5},
        "stop at a cut": greedy | {"stop": stop_strings(tokenizer, first, 1)},
        "stop across a cut": greedy | {"stop": stop_strings(tokenizer, first, 2)},
    }
    found = {}
    for name, sampling in cases.items():
        whole, cut = (
            await through_verl(plain, prompts, sampling),
            await asyncio.gather(*session.start(prompts, sampling)),
        )
        found[name] = {
            "equal": sum(a.token_ids == b.token_ids for a, b in zip(whole, cut, strict=True)),
            "differ_from_greedy": sum(a.token_ids != b for a, b in zip(whole, first, strict=True)),
        }
    rows = (await session.record()).trajectories
    for name, count in zip(
        cases, rows.groupby(rows["trajectory_id"] // 16)["num_aborted_turns"].sum(), strict=True
    ):
        found[name]["cuts"] = int(count)
    return found


async def faults(config, servers, prompts):
    """Cancel some calls, kill a server that verl has removed, and let the policy raise."""
    policy = {"policy": verl_stand_in.FAULTY, "config": {"fault": "raises", "after": 8_000, "chunk": 16}}
    session = Session(config, servers, verl_stand_in.ENGINES, "faults", **policy)
    tasks = session.start(prompts, {})
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks[::50]:
        task.cancel()
    await session.balancer.remove_servers.remote(["server0"])
    ray.kill(servers["server0"])
    outputs = await asyncio.gather(*tasks, return_exceptions=True)
    ends = Counter(
        type(each).__name__ if isinstance(each, BaseException) else str(each.token_ids == wanted)
        for each, wanted in zip(outputs, verl_stand_in.whole_answers(NUM_CALLS), strict=True)
    )
    run = await session.record()
    return {"ends": ends, "warnings": run.manifest["warnings"], "events": Counter(run.events["type"])}


async def cost(config, servers, prompts):
    """The CPU milliseconds of a call in the worker, the load balancer and the driver, with and without Libra."""
    policy = {"policy": "least_connections", "config": {"max_queue_length": NUM_CALLS}}
    session = Session(config, servers, verl_stand_in.ENGINES, "cost", **policy)
    plain, actors = LLMServerClient(config, session.balancer), (session.balancer, session.client._driver)

    async def spent_ms(run):
        async def clock():
            others = [await each.__ray_call__.remote(lambda _: time.process_time()) for each in actors]
            return [time.process_time(), *others]

        before = await clock()
        await run()
        after = await clock()
        return [round(1e3 * (b - a) / NUM_CALLS, 3) for a, b in zip(before, after, strict=True)]

    await through_verl(plain, prompts[:500], {})
    without = await spent_ms(lambda: through_verl(plain, prompts, {}))
    return {"verl": without, "libra": await spent_ms(lambda: asyncio.gather(*session.start(prompts, {})))}


async def main(model):
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        settings = [f"actor_rollout_ref.model.path={model}", "actor_rollout_ref.rollout.name=vllm"]
        config = hydra.compose(
            "ppo_trainer", [*settings, "actor_rollout_ref.rollout.tensor_model_parallel_size=1"]
        )
    servers = {f"server{number}": ray.remote(StandInServer).remote() for number in range(3)}
    prompts = [verl_stand_in.prompt_of(number) for number in range(NUM_CALLS)]
    found = {"equality": await equality(config, model), "cost": await cost(config, servers, prompts)}
    Path("found.json").write_text(json.dumps(found | {"faults": await faults(config, servers, prompts)}))


if __name__ == "__main__":
    assert jobs.has_only_loopback()
    assert os.environ["RAY_USAGE_STATS_ENABLED"] == "0"
    ray.init(**jobs.RAY_INIT)
    asyncio.run(main(sys.argv[1]))
