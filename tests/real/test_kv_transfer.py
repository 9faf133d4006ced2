"""KV handed from one real engine to another: nothing is computed again, and nothing is said differently."""

import asyncio
import time

import pytest

pytest.importorskip("vllm")

from executor.engines.command import Transfer, find_vllm
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.rollout import VllmEngines
from executor.engines.serving import Surroundings
from executor.testing.tiny_model import make_tiny_model
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, ReplicaId, TrajectoryId
from tests.support.fake_parts import FakeStore, FakeWeights
from tests.support.fake_rollout import REAL_TIMEOUT_S, Rollout
from tests.support.fake_run import this_machine

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

BLOCK = 32
CONFIG = EnginesConfig(dtype="float32", kv_cache_memory_bytes=2**25)
ENGINE = EngineConfig(max_num_seqs=8, max_num_batched_tokens=1024, block_size=BLOCK, kv_transfer="copy")


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """(run, port, store): two engines of one model, and how to run something on their loop."""
    root = tmp_path_factory.mktemp("kv")
    kv_folder = root / "kv"
    kv_folder.mkdir()
    model = make_tiny_model(root / "v0", seed=0)
    launcher = VllmLauncher(
        this_machine(),
        find_vllm(CONFIG.python),
        CONFIG,
        ENGINE,
        max_model_len=2000,
        gpu_memory_utilization=0.9,
        transfer=Transfer.DISK,
        log_folder=root / "logs",
        kv_folder=kv_folder,
    )
    store = FakeStore()
    weights = FakeWeights(root)
    assert model == root / "v0"
    with asyncio.Runner() as runner:
        session = None

        def engines_of(rollout: Rollout) -> VllmEngines:
            return VllmEngines(
                [ReplicaPlan(ReplicaId(i), 1) for i in range(2)],
                launcher,
                weights,
                store,
                config=CONFIG,
                engine=ENGINE,
                partial_rollout=True,
                load_deadline_s=120.0,
                session=session,
                around=Surroundings(time.monotonic, rollout.emit, lambda line: None),
                fail=rollout.fail,
                kv_folder=kv_folder,
            )

        async def up() -> Rollout:
            nonlocal session
            session = new_session()
            rollout = Rollout(engines_of, REAL_TIMEOUT_S)
            await rollout.engines.boot()
            return rollout

        rollout = runner.run(up())
        try:
            yield runner.run, rollout, store, kv_folder
        finally:

            async def down() -> None:
                await rollout.engines.close()
                await session.close()

            runner.run(down())


async def say(port, replica, name, tokens, count):
    client = port.client(ReplicaId(replica))
    return await client.generate(
        GenerateRequest(name, tuple(tokens), count, temperature=0.0, ignore_eos=True)
    )


def test_a_trajectory_goes_on_elsewhere_as_if_it_had_stayed(two):
    run, rollout, store, kv_folder = two
    prompt = [(7 * i + 3) % 256 for i in range(300)]

    async def story():
        port = rollout.engines
        first = await say(port, 0, "first", prompt, 200)
        context = [*prompt, *first.token_ids]
        store.contexts[5] = context
        action_id = rollout.number()
        port.migrate(action_id, act.MigrateTrajectory(TrajectoryId(5), ReplicaId(0), ReplicaId(1), "test"))
        moved = await rollout.end_of(action_id)
        following = [*context, *[(11 * i) % 256 for i in range(40)]]
        there = await say(port, 1, "there", following, 150)
        here = await say(port, 0, "here", following, 150)
        return moved, there, here

    moved, there, here = run(story())
    assert type(moved) is ev.TrajectoryMigrated
    whole = (500 - 1) // BLOCK * BLOCK
    assert moved.num_tokens == whole
    assert moved.num_bytes > 0
    assert moved.num_bytes % whole == 0
    assert there.cached_tokens == here.cached_tokens == whole
    assert there.token_ids == here.token_ids
    assert list(kv_folder.iterdir()) == []


def test_what_the_target_has_already_is_not_moved_again(two):
    run, rollout, store, _ = two
    prompt = [(5 * i + 1) % 256 for i in range(200)]

    async def story():
        port = rollout.engines
        await say(port, 0, "both 0", prompt, 1)
        await say(port, 1, "both 1", prompt[:100], 1)
        store.contexts[6] = prompt
        ids = [rollout.number() for _ in range(2)]
        for action_id in ids:
            port.migrate(action_id, act.MigrateTrajectory(TrajectoryId(6), ReplicaId(0), ReplicaId(1), ""))
        return [await rollout.end_of(action_id) for action_id in ids]

    first, second = run(story())
    assert (first.num_tokens, second.num_tokens) == (192 - 96, 0)


def test_nothing_cached_moves_nothing(two):
    run, rollout, store, _ = two

    async def story():
        store.contexts[7] = [9] * 150
        action_id = rollout.number()
        rollout.engines.migrate(
            action_id, act.MigrateTrajectory(TrajectoryId(7), ReplicaId(0), ReplicaId(1), "")
        )
        return await rollout.end_of(action_id)

    moved = run(story())
    assert (type(moved), moved.num_tokens, moved.num_bytes) == (ev.TrajectoryMigrated, 0, 0)


def test_engines_of_different_weights_are_refused(two):
    run, rollout, store, _ = two

    async def story():
        store.contexts[8] = [3] * 150
        replica = rollout.engines.states[ReplicaId(1)].replica
        replica.version += 1
        action_id = rollout.number()
        rollout.engines.migrate(
            action_id, act.MigrateTrajectory(TrajectoryId(8), ReplicaId(0), ReplicaId(1), "")
        )
        ended = await rollout.end_of(action_id)
        replica.version -= 1
        return ended

    ended = run(story())
    assert (type(ended), ended.kind) == (ev.ActionFailed, FailureKind.REFUSED)
