"""Group drafts on two real vLLM engines with SmolLM2, against transformers and against vLLM's own counters."""

import asyncio
import shutil
import time
from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("vllm")

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.gpu.whole_run.speculation import read_counters
from executor.engines.command import Transfer, find_vllm
from executor.engines.http.session import new_session
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.rollout import VllmEngines
from executor.engines.serving import Surroundings
from executor.startup.model_source import find_source
from executor.tasks.episodes import TurnPrompt
from executor.testing.tiny_model import make_tiny_model
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core import events as ev
from libra.core.ids import ReplicaId
from libra.cost.serving.speculation import KEY
from sim.engine import acceptance
from sim.engine.acceptance import replay_groups
from tests.real.test_colocated import MODEL, check_run
from tests.real.test_run import Command
from tests.real.test_speculation import QUESTIONS, SPECULATION, picked, serving, table_of
from tests.support import fake_rollout
from tests.support.fake_parts import FakeStore, FakeWeights
from tests.support.fake_run import this_machine

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

CONFIG = EnginesConfig(dtype="float32", startup_timeout_s=900.0)
GROUPS = replace(SPECULATION, group_drafts=True)
ENGINE = EngineConfig(max_num_seqs=8, block_size=32, speculation=GROUPS)


class Pair:
    """Two replicas behind the executor's port. A trajectory's group is its id divided by 10."""

    def __init__(self, runner, root, model=MODEL, max_model_len=512):
        self.max_model_len = max_model_len
        source = find_source(model, root)
        source.download()
        (root / "v0").symlink_to(source.folder)
        self.run, self.root, self.weights = runner.run, root, FakeWeights(root)
        self.tokenizer = AutoTokenizer.from_pretrained(source.folder)
        self.model = AutoModelForCausalLM.from_pretrained(source.folder, dtype=torch.float32)
        self.store, self.prompts = FakeStore(), {}
        self.store.prompt_of = self.prompts.__getitem__

    async def start(self, config=CONFIG, engine=ENGINE, gpus=((), ())):
        self.session = new_session()
        plans = [ReplicaPlan(ReplicaId(i), 1, gpus=gpus[i]) for i in range(2)]
        launcher = VllmLauncher(
            this_machine(), find_vllm(config.python), config, engine, max_model_len=self.max_model_len,
            gpu_memory_utilization=0.9, transfer=Transfer.DISK, log_folder=self.root,
        )  # fmt: skip
        self.rollout = fake_rollout.Rollout(
            lambda rollout: VllmEngines(
                plans, launcher, self.weights, self.store, config=config,
                engine=engine, partial_rollout=True, load_deadline_s=600.0, session=self.session,
                around=Surroundings(time.monotonic, rollout.emit, rollout.notes.append), fail=rollout.fail,
            ),
            timeout_s=1500.0,
        )  # fmt: skip
        await self.rollout.engines.boot()

    async def stop(self):
        await self.rollout.engines.close()
        await self.session.close()

    def submit(self, trajectory, question, count, **more):
        """Odd trajectories go to the second replica."""
        chat = [{"role": "user", "content": QUESTIONS[question]}]
        text = self.tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        tokens = self.tokenizer.encode(text)
        self.store.contexts[trajectory] = list(tokens)
        prompt = TurnPrompt(
            tokens, count, 1.0, 1.0, trajectory, group_id=trajectory // 10, prompt_id=question
        )
        self.prompts[trajectory] = replace(prompt, **more)
        return self.rollout.submit(trajectory, trajectory % 2)

    async def finish(self, actions):
        """Wait for these turns and for their deliveries, and return the results of all turns so far."""
        for action in actions:
            assert type(await self.rollout.end_of(action)) is ev.TurnFinished
        engines = self.rollout.engines._drafts._engines.values()
        while any(each.outbox.num_bytes or each.is_receiving for each in engines):
            await asyncio.sleep(0.05)
        assert not [note for note in self.rollout.notes if "group drafts" in note]
        return {trajectory: result for trajectory, _, result in self.store.ended}

    async def counters(self):
        clients = (self.rollout.engines.client(ReplicaId(i)) for i in range(2))
        return [await read_counters(self.session, client.base_url) for client in clients]

    def replayed(self, trajectory, step):
        prompt, tokens = self.prompts[trajectory], self.store.contexts[trajectory]
        return acceptance.Rollout(tokens, [(len(prompt.token_ids), len(tokens))], prompt.prompt_id, step)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with asyncio.Runner() as runner:
        made = Pair(runner, tmp_path_factory.mktemp("groups"))
        try:
            runner.run(made.start())
            yield made
        finally:
            runner.run(made.stop())
            torch.set_num_threads(threads)


def test_a_sibling_drafts_from_the_other_replica_and_says_the_most_likely_tokens(pair):
    async def story():
        first = pair.submit(10, 2, 24, temperature=0.0)
        joining = pair.submit(
            11, 2, 1, temperature=0.0
        )  # the second replica gets the group's chunks from here on
        await pair.finish([joining, first])
        before = await pair.counters()
        results = await pair.finish([pair.submit(13, 2, 24, temperature=0.0)])
        return results, before[0], (await pair.counters())[1] - before[1]

    results, leader, follower = pair.run(story())
    table = table_of(pair.model, pair.prompts[13], results[13])
    assert list(results[13].token_ids) == list(results[10].token_ids) == table.argmax(-1).tolist()
    assert results[13].logprobs == pytest.approx(picked(table, results[13]), abs=1e-3)
    print(f"greedy: the first sample {leader}, its sibling {follower}")
    assert follower.accepted >= 15 > 1.5 * leader.accepted


def test_greedy_output_equals_that_without_speculation(pair, tmp_path):
    for epoch in (0, 1):
        ids = [100 + 40 * epoch + 10 * question + epoch for question in range(4)]

        async def story(ids=ids):
            return await pair.finish([pair.submit(id, q, 48, temperature=0.0) for q, id in enumerate(ids)])

        results = pair.run(story())
    for plain in serving(tmp_path, replace(SPECULATION, enabled=False)):
        wanted, _ = plain.generate([plain.request(question, 48, temperature=0.0) for question in range(4)])
    for first in (100, 141):
        assert [results[first + 10 * q].token_ids for q in range(4)] == [each.token_ids for each in wanted]


def test_samples_have_their_logprobs_and_the_replay_predicts_vllms_counters(pair):
    steps = {
        200 + 20 * epoch + 10 * group + sample: epoch
        for epoch in (0, 1)
        for group in (0, 1)
        for sample in range(4)
    }

    async def story():
        for replica in (0, 1):  # with empty pools, as the replay begins
            await pair.rollout.end_of(pair.rollout.stop(replica))
        for action in [pair.rollout.start(replica) for replica in (0, 1)]:
            await pair.rollout.end_of(action)
        before = await pair.counters()
        for epoch in (0, 1):
            ids = [id for id, step in steps.items() if step == epoch]
            results = await pair.finish(
                [pair.submit(id, 1 + id // 10 % 2, 200, prompt_id=id // 10 % 2 + 9) for id in ids]
            )
        return results, [b - a for a, b in zip(before, await pair.counters(), strict=True)]

    results, counted = pair.run(story())
    for id in steps:
        table = table_of(pair.model, pair.prompts[id], results[id])
        assert results[id].logprobs == pytest.approx(picked(table, results[id]), abs=1e-3)
    rollouts = [pair.replayed(id, step) for id, step in steps.items()]
    own, shared = acceptance.replay(rollouts, GROUPS), replay_groups(rollouts, GROUPS)
    accepted = sum(each.accepted for each in counted)
    print(f"temperature 1: without group drafts {own}; with them {shared}; vLLM accepted {accepted}")
    assert shared.decoded - shared.steps[-1] == pytest.approx(accepted, rel=0.15)
    assert accepted > 1.15 * (own.decoded - own.steps[-1])


def test_logprobs_follow_a_weight_update_in_mid_generation(pair):
    """The final norm enters no KV cache, so transformers can score the tokens after the update exactly."""
    shutil.copytree(pair.root / "v0", pair.root / "v1")
    weights = load_file(pair.root / "v0/model.safetensors")
    weights["model.norm.weight"] *= 1.5
    save_file(weights, pair.root / "v1/model.safetensors", {"format": "pt"})
    pair.weights.published, ids = 1, range(300, 304)

    async def story():
        actions = [pair.submit(id, 2, 96, ignore_eos=True) for id in ids]

        async def load(replica):
            turns = list(pair.rollout.engines.states[replica].turns.values())
            while min(turn.generation.num_messages for turn in turns) < 2:
                await asyncio.sleep(0.01)
            await pair.rollout.end_of(pair.rollout.load(replica, 1))

        await asyncio.gather(load(0), load(1))
        return await pair.finish(actions)

    results = pair.run(story())
    models = [pair.model, AutoModelForCausalLM.from_pretrained(pair.root / "v1", dtype=torch.float32)]
    for id in ids:
        old, new = (picked(table_of(each, pair.prompts[id], results[id]), results[id]) for each in models)
        assert set(results[id].versions()) == {0, 1}
        assert results[id].logprobs == pytest.approx(np.where(results[id].versions(), new, old), abs=1e-3)


ROWS = "num_speculative_tokens_per_batch_size: [[1, 32, 4]]"
ON = f"{KEY}={{enabled: true, method: ngram, group_drafts: true, {ROWS}}}"


def check_drafting_run(file, model, out, *sets):
    command = Command(file, model, out, ON, "total_steps=3", "executor.engines.startup_timeout_s=900", *sets)
    check_run(command)
    assert "delivery of group drafts failed" not in command.log.read_text()


def test_a_colocated_run_on_two_replicas_has_the_trainers_logprobs(tmp_path):
    sets = (
        "heterogeneous_rollout.instances=[{tp: 1, count: 2}]", "cluster.gpus_per_node=2", "batch_size=16",
        "executor.evaluation.enabled=false", "executor.sampling={max_new_tokens: 16, temperature: 0.8}",
    )  # fmt: skip
    check_drafting_run("train/compare_cpu.yaml", MODEL, tmp_path / "run", *sets)


def test_an_engine_of_two_ranks_has_the_trainers_logprobs(tmp_path):
    """Deliveries reach both ranks while they generate. A random model accepts few of the drafts."""
    model = make_tiny_model(tmp_path / "tiny", initializer_range=0.1)
    sets = (
        "heterogeneous_rollout.instances=[{tp: 2}]", "executor.weight_sync.mode=direct", "batch_size=128",
        "max_head_offpolicyness=0", "max_concurrent_rollouts=32", "train_gpus=1",
    )  # fmt: skip
    check_drafting_run("executor_cipher_cpu.yaml", model, tmp_path / "run", *sets)
