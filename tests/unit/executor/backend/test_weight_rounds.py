"""Direct sync on stand-in engines: which replicas share a broadcast, and what a fault of one costs the others."""

import asyncio
import contextlib
import json
from dataclasses import dataclass, field

import pytest

from executor.backend.weights import PublishedWeights
from executor.engines.command import EngineSpec, Transfer, check_engines, engine_command
from executor.engines.errors import LoadFailed
from executor.engines.http.session import new_session
from executor.engines.launch import ReplicaPlan
from executor.engines.replica import RealReplica, VersionBringer
from executor.engines.weights import UNPACKED, DiskUpdate, Packing
from executor.trainer.client import TrainerLost
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.errors import UserError
from libra.job.runnable.vllm import Device, Installed
from tests.support.fake_parts import FakeLauncher, FakeRunning
from tests.support.fake_run import FakeTrainer, this_machine
from tests.support.fake_server import FakeConfig
from tests.support.virtual_time import VirtualLoop

DEADLINE_S = 100.0


@dataclass
class Trainer(FakeTrainer):
    """sizes: of the groups that it opened. stuck: its next push ends only by an abort, as on NCCL."""

    sizes: list = field(default_factory=list)
    aborts: int = 0
    stuck: bool = False
    error: Exception | None = None
    aborted: asyncio.Event = field(default_factory=asyncio.Event)

    async def init_direct(self, replica_id, host, port, world_size, *_):
        self.sizes.append(world_size)
        self.aborted = asyncio.Event()

    async def abort_direct(self, port):
        self.aborts += 1
        self.aborted.set()

    async def push(self, replica_id, version):
        await super().push(replica_id, version)
        await asyncio.sleep(1.0)
        if self.error is not None:
            raise self.error
        if self.stuck:
            self.stuck = False
            await self.aborted.wait()
            raise UserError("trainer: aborted")


class Cluster:
    """Three replicas of TP 1, 2 and 4, which receive for as long as the trainer sends."""

    def __init__(self, folder, session, joint):
        self.trainer, self.launcher = Trainer(), FakeLauncher(FakeConfig())
        self.weights = PublishedWeights(
            self.trainer, mode="direct", folder=folder, start_path=folder, start_version=0, keep_versions=1,
            vocab_size=300, num_probes=0, tolerance=0.0, master=this_machine(), deadline_s=DEADLINE_S, joint=joint,
        )  # fmt: skip
        now = self.now = asyncio.get_running_loop().time
        plans = [ReplicaPlan(i, 2**i) for i in range(3)]
        self.replicas = [RealReplica(plan, self.launcher, session, EnginesConfig(), now) for plan in plans]
        self.offsets, self.paused_s = {}, {}

    def hook(self, replica):
        call = replica.client.call_workers

        async def call_workers(method, **arguments):
            await call(method, **arguments)
            if method == "libra_join_group":
                self.offsets[replica.plan.replica_id] = json.loads(arguments["init_info"])["rank_offset"]
            elif self.trainer.stuck or self.trainer.error:
                await self.trainer.aborted.wait()
                return "aborted"
            return ""

        replica.client.call_workers = call_workers

    async def load(self, ids=(0, 1, 2)):
        """A task for each replica, as the controller's loads have."""
        version = self.trainer.version = self.trainer.version + 1
        await self.weights.publish(version)
        self.trainer.calls.clear()
        bring = VersionBringer(self.weights, DEADLINE_S, False)
        return [asyncio.create_task(bring(self.replicas[i], version)) for i in ids]

    async def sync(self, ids=(0, 1, 2)):
        return await asyncio.gather(*await self.load(ids), return_exceptions=True)

    @property
    def versions(self):
        return [replica.version for replica in self.replicas]


def with_cluster(folder, body, joint=True):
    async def run():
        async with new_session() as session:
            cluster = Cluster(folder, session, joint)
            try:
                for replica in cluster.replicas:
                    await replica.start("v0", 0)
                    cluster.hook(replica)
                await body(cluster)
                async with asyncio.timeout(1.0), cluster.weights.turns.step(lambda: asyncio.sleep(0)):
                    pass  # No transfer is left to hold up the next step.
            finally:
                for replica in cluster.replicas:
                    await replica.stop(0.0)

    with contextlib.closing(VirtualLoop()) as loop:
        loop.run_until_complete(run())


def test_replicas_that_ask_together_share_one_broadcast_and_keep_their_group(tmp_path):
    async def body(cluster):
        trainer = cluster.trainer
        for version in (1, 2):
            await cluster.sync()
            assert (trainer.calls, trainer.sizes) == ([f"push 0 {version}"], [8])
        assert (cluster.versions, cluster.offsets) == ([2, 2, 2], {0: 1, 1: 2, 2: 4})
        await cluster.sync([2])
        assert (trainer.sizes, trainer.aborts, cluster.offsets[2]) == ([8, 5], 1, 1)
        await cluster.replicas[2].stop()
        assert trainer.aborts == 2

    with_cluster(tmp_path, body)


@pytest.mark.parametrize("fault", ["dies", "is lost", "hangs", "hangs in its pause"])
def test_a_fault_of_one_engine_costs_only_that_engine(tmp_path, fault):
    async def body(cluster):
        in_pause = fault == "hangs in its pause"
        cluster.launcher.server(1).faults.stuck = {"/pause" if in_pause else "/update_weights"}
        cluster.trainer.stuck = not in_pause
        began_s, loads = cluster.now(), await cluster.load()
        await asyncio.sleep(5.0)
        if fault == "dies":
            await cluster.launcher.of(1).die()
        elif fault == "is lost":
            loads[1].cancel()
        await asyncio.gather(loads[0], loads[2])
        assert (cluster.now() - began_s > DEADLINE_S) == fault.startswith("hangs")
        (error,) = await asyncio.gather(loads[1], return_exceptions=True)
        assert isinstance(error, asyncio.CancelledError if fault == "is lost" else LoadFailed)
        assert (cluster.versions, cluster.trainer.sizes[-1]) == ([1, 0, 1], 6)

    with_cluster(tmp_path, body)


@pytest.mark.parametrize(
    ("error", "sizes"), [(UserError("refused"), [8, 2, 3, 5]), (TrainerLost("gone"), [8])]
)
def test_a_failure_without_a_culprit_is_tried_on_each_alone_unless_the_trainer_is_lost(
    tmp_path, error, sizes
):
    async def body(cluster):
        cluster.trainer.error = error
        ended = await cluster.sync()
        assert all(isinstance(each, LoadFailed) and each.torn and str(error) in str(each) for each in ended)
        assert (cluster.versions, cluster.trainer.sizes) == ([0, 0, 0], sizes)

    with_cluster(tmp_path, body)


def test_engines_without_the_extension_pause_only_for_their_own_turn(tmp_path):
    async def body(cluster):
        cluster.trainer.stuck = True
        loads = await cluster.load()
        await asyncio.sleep(DEADLINE_S / 2)
        assert ["/pause" in cluster.launcher.server(i).calls for i in range(3)] == [True, False, False]
        await cluster.replicas[0].stop(0.0)
        assert cluster.trainer.aborts == 1
        await asyncio.gather(*loads, return_exceptions=True)
        assert cluster.versions == [0, 1, 1]

    with_cluster(tmp_path, body, joint=False)


@pytest.mark.parametrize(("gpus", "calls"), [((), 1), ((0,), 2)])
def test_a_gpu_engine_empties_torchs_cache_before_it_maps_its_kv_cache(tmp_path, monkeypatch, gpus, calls):
    monkeypatch.setattr("executor.engines.replica.LaunchedEngine", FakeRunning)
    (tmp_path / "model.safetensors").touch()

    async def body(cluster):
        replica = cluster.replicas[0]
        replica.plan = ReplicaPlan(0, 1, 0, gpus)
        await replica.sleep(1.0)
        await replica.load_weights(1, DiskUpdate(str(tmp_path)), deadline_s=10.0)
        seen = [each for each in cluster.launcher.server(0).calls if "version" not in each]
        assert seen[2:] == ["/collective_rpc"] * calls + ["/wake_up?tags=kv_cache"]

    with_cluster(tmp_path, body)


@pytest.mark.parametrize("version", ["0.37.0", "0.1.dev5"])
def test_a_vllm_whose_format_is_unknown_gets_single_tensors(version):
    assert Packing.for_engines(Installed("vllm", version)) == Packing.for_engines(None) == UNPACKED


def test_a_users_own_worker_extension_is_kept():
    config = EnginesConfig(extra_args=("--worker_extension_cls=my.Extension",))
    check_engines(config, EngineConfig(), Device.CUDA)
    spec = EngineSpec("model", 1, 1, 64, transfer=Transfer.DIRECT, lendable=True)
    argv = engine_command(Installed("vllm", "0.26.0"), config, EngineConfig(), spec).argv
    assert [word for word in argv if "extension" in word] == list(config.extra_args)
    with pytest.raises(UserError, match="is set by the driver"):
        check_engines(config, EngineConfig(), Device.CUDA, colocated=True)
