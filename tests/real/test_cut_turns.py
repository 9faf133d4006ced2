"""On real vLLM with SmolLM2, cut turns equal whole ones, and no cache outlives its weights."""

import asyncio
import json
import random
import time
from collections import Counter
from itertools import count, cycle

import pytest

pytest.importorskip("vllm")


from executor.engines.command import Transfer, find_vllm
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.rollout import VllmEngines
from executor.engines.serving import Surroundings
from executor.startup.model_source import find_source
from executor.tasks.environments.base import Message, Observation
from executor.tasks.episodes import TurnPrompt
from executor.tasks.prompts.chat import ChatTokens
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core import actions as act
from libra.core import events as ev
from tests.real.test_colocated import MODEL
from tests.support.fake_parts import FakeStore, FakeWeights
from tests.support.fake_rollout import REAL_TIMEOUT_S, Rollout
from tests.support.fake_run import this_machine

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600), pytest.mark.filterwarnings("default")]

TOPICS = (
    "rain",
    "a cat",
    "prime numbers",
    "bread",
    "the moon",
    "Python",
    "chess",
    "a river",
    "sleep",
    "Rome",
)
QUESTIONS = [
    form.format(topic) for form in ("Write a poem about {}.", "List facts on {}.") for topic in TOPICS
]
LIMIT = 24


class Engines:
    """Two replicas behind the executor's port, with a connector that notes the resets of its cache."""

    def __init__(self, runner, root):
        source = find_source(MODEL, root)
        source.download()
        (root / "v0").symlink_to(source.folder)
        self.run, self.root, self.tokens = runner.run, root, ChatTokens.load(source.folder)
        self.store, self.stops, self.ids, self.free = FakeStore(), {}, count(), {}
        self.store.prompt_of, self.store.engine_text = self.prompt_of, self.tokens.engine_text

    async def start(self):
        connector = {
            "kv_connector": "NotingConnector",
            "kv_connector_module_path": "tests.support.noting_connector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {"folder": str(self.root)},
        }
        config = EnginesConfig(
            dtype="float32", startup_timeout_s=900.0, stream_interval_tokens=1,
            extra_args=("--kv-transfer-config", json.dumps(connector)),
        )  # fmt: skip
        self.session, engine = new_session(), EngineConfig(max_num_seqs=32, block_size=32)
        launcher = VllmLauncher(
            this_machine(), find_vllm(config.python), config, engine, max_model_len=256,
            gpu_memory_utilization=0.9, transfer=Transfer.DISK, log_folder=self.root,
        )  # fmt: skip
        self.rollout = Rollout(
            lambda rollout: VllmEngines(
                [ReplicaPlan(i, 1) for i in range(2)], launcher, FakeWeights(self.root), self.store, config=config,
                engine=engine, partial_rollout=True, load_deadline_s=600.0, session=self.session,
                around=Surroundings(time.monotonic, rollout.emit, rollout.notes.append), fail=rollout.fail,
            ),
            REAL_TIMEOUT_S,
        )  # fmt: skip
        self.port = self.rollout.engines
        await self.port.boot()

    async def stop(self):
        await self.port.close()
        await self.session.close()

    def prompt_of(self, key):
        done = self.store.generated.get(key, 0)
        return TurnPrompt(
            tuple(self.store.contexts[key]), LIMIT - done, 0.0, 1.0, None, self.tokens.stop_token_ids,
            stop=self.stops[key], num_generated=done,
        )  # fmt: skip

    async def whole(self, prompt, *stop):
        """Ask the engine directly, without the port's rules."""
        number, ends = next(self.ids), self.tokens.stop_token_ids
        request = GenerateRequest(f"whole{number}", prompt, LIMIT, 0.0, stop_token_ids=ends, stop=stop)
        return await self.port.client(number % 2).generate(request)

    def do(self, method, action):
        method(number := self.rollout.number(), action)
        return number

    async def cut(self, prompt, stop, how, position, chunks):
        """Cut a turn on replica 0 near `position`, and go on in chunks on both. Return its requests' results."""
        key = next(self.ids)
        self.store.contexts[key], self.stops[key] = list(prompt), (stop,)
        number = self.do(self.port.submit, act.SubmitTurn(key, 0, 0, 0, 0, "", position * (how == "chunk")))
        generation = self.port.states[0].turns[number].generation

        def interrupt():
            if generation.num_messages < position:
                return
            if how == "lost":
                raise ConnectionResetError
            if how == "abort":
                self.rollout.abort(key, number)
            if how == "sleep" and self.sleep is None:
                self.sleep = self.do(self.port.put_to_sleep, act.SleepReplica(0, ""))

        generation.on_data = interrupt
        replicas = cycle([1] if how == "sleep" else [key % 2, 1, 0])
        while type(await self.rollout.end_of(number)) is ev.TurnFailed:
            number = self.do(self.port.submit, act.SubmitTurn(key, 0, next(replicas), 0, 0, "", next(chunks)))
        return [result for owner, _, result in (*self.store.failed, *self.store.ended) if owner == key]

    async def case(self, question, rng):
        """Pick a stop string of several tokens from the free answer. Also return the whole turn, and a cut."""
        prompt = self.tokens.first_prompt(Observation((Message("user", question),)))
        if question not in self.free:
            self.free[question] = (await self.whole(prompt)).token_ids
        free, size = self.free[question], rng.randint(2, 5)
        start = rng.randrange(len(free) - size)
        stop = self.tokens.engine_text(free[start : start + size])
        whole = await self.whole(prompt, stop)
        assert whole.finish_reason == "stop"
        return prompt, stop, whole, max(1, len(whole.token_ids) - rng.randint(1, size + 1))

    async def round(self, how, size, rng):
        """Compare so many turns at once. Count those that were cut, and those cut inside their stop string."""
        cases = await asyncio.gather(
            *(self.case(rng.choice(QUESTIONS[:size]), random.Random(rng.random())) for _ in range(size))
        )
        self.sleep, counts = None, Counter()
        turns = await asyncio.gather(
            *(
                self.cut(prompt, stop, how, position, cycle(rng.choices((0, 0, 1, 2, 5), k=3)))
                for prompt, stop, _, position in cases
            )
        )
        if self.sleep is not None:
            await self.rollout.end_of(self.sleep)
            woken = await self.rollout.end_of(self.do(self.port.wake, act.WakeReplica(0, "")))
            assert type(woken) is ev.ReplicaReady
        for (_, stop, whole, _), parts in zip(cases, turns, strict=True):
            assert_equal(parts, whole)
            counts[how] += len(parts[-1].token_ids) < len(whole.token_ids)
            counts["split"] += stop not in self.tokens.engine_text(parts[-1].token_ids)
        return counts


def assert_equal(parts, whole):
    assert (sum((part.token_ids for part in parts), ()), parts[-1].finish_reason) == (
        whole.token_ids,
        whole.finish_reason,
    )
    assert sum((part.logprobs for part in parts), ()) == pytest.approx(whole.logprobs, abs=1e-3)


@pytest.fixture(scope="module")
def engines(tmp_path_factory):
    with asyncio.Runner() as runner:
        engines = Engines(runner, tmp_path_factory.mktemp("engines"))
        try:
            runner.run(engines.start())
            yield engines
        finally:
            runner.run(engines.stop())


@pytest.mark.parametrize(("least", "size"), [(2, 3), (125, 32)])
def test_cut_turns_equal_whole_ones(engines, least, size):
    rng, counts = random.Random(least), Counter()
    for how in ("chunk", "abort", "lost", "sleep"):
        while counts[how] < least:
            counts += engines.run(engines.round(how, size, rng))
    print(dict(counts))
    assert counts["split"] >= least


def test_a_cut_inside_a_character_finds_no_stop_string_in_the_prompt(engines):
    prompt, stop = engines.tokens.encode("Line: 龘 and 鱻 END\n" * 3 + "Line:"), " END\n"
    whole = engines.run(engines.whole(prompt, stop))
    assert engines.tokens.engine_text(whole.token_ids) == " 龘 and 鱻 END\n"
    assert engines.tokens.engine_text(whole.token_ids[:1]).endswith("\ufffd")
    for chunk in (0, 1, 2):
        assert_equal(engines.run(engines.cut(prompt, stop, "chunk", 1, cycle([chunk]))), whole)


def test_a_load_and_a_sleep_each_reset_the_external_cache(engines):
    async def resets_by(method, action):
        (file := engines.root / "resets").write_text("")
        await engines.rollout.end_of(engines.do(method, action))
        return file.read_text()

    assert engines.run(resets_by(engines.port.load_weights, act.LoadWeights(0, 0, ""))) == "reset\n"
    assert engines.run(resets_by(engines.port.put_to_sleep, act.SleepReplica(0, ""))) == "reset\n"
    engines.run(resets_by(engines.port.wake, act.WakeReplica(0, "")))
