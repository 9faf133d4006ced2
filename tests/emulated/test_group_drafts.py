"""Group drafts on two engines of the GPU packages."""

import asyncio

import pytest

from executor.engines.command import find_vllm
from executor.tasks.episodes import TurnPrompt
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.cost.serving.speculation import SpeculationConfig
from tests.real.test_group_drafts import Pair
from tests.support.hostgpu.runs import PYTHON

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("default"),
    pytest.mark.usefixtures("gpus"),
]


def test_a_sibling_drafts_from_the_other_replica(tmp_path, model):
    if find_vllm(PYTHON).is_before(0, 32):
        pytest.skip("group drafts need vLLM 0.32")
    config = EnginesConfig(python=PYTHON, dtype="bfloat16", startup_timeout_s=900.0)
    speculation = SpeculationConfig(True, "ngram_gpu", group_drafts=True)
    engine = EngineConfig(max_num_seqs=4, max_num_batched_tokens=64, speculation=speculation)

    async def finish(trajectory, count):
        """Odd trajectories go to the second replica."""
        prompt = pair.store.contexts[trajectory] = [5, 9, 7, 11]
        pair.prompts[trajectory] = TurnPrompt(list(prompt), count, 0.0, 1.0, 0, group_id=1, prompt_id=1)
        return (await pair.finish([pair.rollout.submit(trajectory, trajectory % 2)]))[trajectory]

    async def story():
        try:
            await pair.start(config, engine, gpus=((0,), (1,)))
            # The second replica gets the chunks of a group once it has served it.
            first, _ = await asyncio.gather(finish(10, 24), finish(11, 1))
            return first, await finish(13, 24), await pair.counters()
        finally:
            await pair.stop()

    with asyncio.Runner() as runner:
        pair = Pair(runner, tmp_path, str(model), max_model_len=32)
        first, sibling, (leader, follower) = runner.run(story())
    print(f"\nthe first sample {leader}, its sibling {follower}")
    assert first.token_ids[:8] == sibling.token_ids[:8]
    assert follower.accepted >= leader.accepted + 4
