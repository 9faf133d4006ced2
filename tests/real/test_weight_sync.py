"""Weight sync from a real trainer of two ranks to four real engines, which die one by one at the worst moments."""

import asyncio
import math
import time
from contextlib import closing

import numpy as np
import pytest

from executor.backend.weights import PublishedWeights
from executor.engines.command import Transfer, find_vllm
from executor.engines.errors import LoadFailed
from executor.engines.http.session import new_session
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.replica import RealReplica, VersionBringer
from executor.engines.weights import Packing
from executor.system.launchers.local import LocalLauncher
from executor.testing.tiny_model import make_tiny_model
from executor.trainer.buckets import buckets
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from tests.real.test_trainer import running
from tests.support.plain_grpo import batch_of, config_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1500), pytest.mark.filterwarnings("default")]

ENGINES = EnginesConfig(ports="18620-18659", dtype="float32", kv_cache_memory_bytes=2**24)
BUCKET_BYTES = 40_000  # The embedding takes more than three.
SAMPLE = batch_of(9).samples[0]


def size_of(weight):
    return 4 * math.prod(weight[2])


class Cluster:
    """`sent`: the bytes of each complete broadcast. `calls`: the commands that the trainer got in the last sync."""

    def __init__(self, trainer, replicas, node, folder):
        self.trainer, self.replicas, self.folder = trainer, replicas, folder
        self.version, self.sent, self.calls, self.before = 0, [], [], 0.0
        self.pushes = []
        common = {"mode": "direct", "folder": folder / "weights", "start_path": folder, "start_version": 0}
        common |= {"keep_versions": 1, "vocab_size": 256, "num_probes": 0, "tolerance": 0, "master": node}
        self.split = PublishedWeights(trainer, packing=Packing(BUCKET_BYTES), joint=True, **common)
        self.colocated = PublishedWeights(trainer, colocated_ranks={0: [0], 1: [1]}, **common)
        call, push = trainer._call, trainer.push

        async def noted(name, *arguments):
            self.calls.append(name)
            return await call(name, *arguments)

        async def counted(*arguments):
            self.pushes.append(asyncio.current_task())
            self.sent.append(await push(*arguments))

        trainer._call, trainer.push = noted, counted

    async def sync(self, weights, ids):
        """Train a step and load it. Returns the replicas that failed; the others must equal the trainer."""
        self.version += 1
        await self.trainer.step(batch_of(10 + self.version), self.version)
        await weights.publish(self.version)
        (wanted,) = await self.trainer.logprobs([SAMPLE])
        assert np.abs(wanted - self.before).max() > 2e-3
        self.before, self.sent, self.calls = wanted, [], []
        bring = VersionBringer(weights, 300.0, False)
        loads = (bring(self.replicas[i], self.version) for i in ids)
        ended = dict(zip(ids, await asyncio.gather(*loads, return_exceptions=True), strict=True))
        # The engines can finish before the trainer's reply, which has the number of bytes, arrives.
        await asyncio.gather(*self.pushes, return_exceptions=True)
        failed = [i for i in ids if isinstance(ended[i], BaseException)]
        assert all(isinstance(ended[i], LoadFailed) for i in failed), ended
        for i in set(ids) - set(failed):
            found = await self.replicas[i].client.score(SAMPLE.tokens.tolist())
            np.testing.assert_allclose(found, wanted[1:], atol=1e-4, rtol=0)
        return failed

    def kill_halfway(self, replica_id):
        """Its engine takes the first half of the buckets, and dies."""
        replica = self.replicas[replica_id]
        client = replica.client

        async def half(names, dtypes, shapes, version, more):
            cut = list(buckets(zip(names, dtypes, shapes, strict=True), size_of, BUCKET_BYTES))
            first = zip(*(each for bucket in cut[: len(cut) // 2] for each in bucket), strict=True)
            info = dict(zip(("names", "dtype_names", "shapes"), first, strict=True)) | more
            await client._json("POST", "/start_weight_update")
            await client._json("POST", "/update_weights", {"update_info": info})
            await replica._engine.stop(0.0)
            await client.health()

        client.receive_weights = half

    def kill_before(self, replica_id, method):
        replica = self.replicas[replica_id]
        call = replica.client.call_workers

        async def dying(name, **arguments):
            if name == method:
                await replica._engine.stop(0.0)
            return await call(name, **arguments)

        replica.client.call_workers = dying


async def scenario(cluster):
    assert await cluster.sync(cluster.split, range(4)) == []
    model_bytes = sum(map(size_of, await cluster.trainer.weight_info()))
    assert (cluster.calls[:-1], cluster.sent) == (["init_direct", "push"], [model_bytes])
    assert await cluster.sync(cluster.split, range(4)) == []
    assert (cluster.calls, cluster.sent) == (["push"], [model_bytes])

    assert await cluster.sync(cluster.colocated, range(2)) == []
    assert cluster.calls == ["open_handover", "hand_over"]

    cluster.kill_halfway(2)
    assert await cluster.sync(cluster.split, range(4)) == [2]
    assert cluster.sent == [model_bytes]
    cluster.kill_before(3, "libra_join_group")
    assert await cluster.sync(cluster.split, [0, 3]) == [3]
    cluster.kill_before(0, "libra_load_handover")
    assert await cluster.sync(cluster.colocated, range(2)) == [0]
    assert not (cluster.folder / "weights").exists()


@pytest.mark.parametrize("last_tp", [1, 2])
def test_one_transfer_serves_all_engines_and_one_that_dies_costs_only_itself(tmp_path, monkeypatch, last_tp):
    monkeypatch.setattr("executor.backend.weights.BUCKET_BYTES", BUCKET_BYTES)
    model = make_tiny_model(tmp_path / "tiny", num_experts=4, initializer_range=0.1)

    async def serve(local):
        engine = EngineConfig(max_num_seqs=2, max_num_batched_tokens=128, block_size=32)
        launcher = VllmLauncher(
            *(local, find_vllm(ENGINES.python), ENGINES, engine),
            max_model_len=128,
            gpu_memory_utilization=0.9,
            transfer=Transfer.DIRECT,
            log_folder=tmp_path,
        )
        async with new_session() as session:
            plans = [ReplicaPlan(i, tp) for i, tp in enumerate([1, 1, 1, last_tp])]
            replicas = [RealReplica(plan, launcher, session, ENGINES, time.monotonic) for plan in plans]
            started = asyncio.gather(*(replica.start(str(model), 0) for replica in replicas))

            async def use(trainer, processes):
                await started
                await scenario(Cluster(trainer, replicas, local.node(0), tmp_path))
                await asyncio.gather(*(replica.stop(0.0) for replica in replicas))

            try:
                await running(config_of(pp=2), model, tmp_path, use)
            finally:
                started.cancel()
                await asyncio.gather(*(replica.stop(0.0) for replica in replicas))

    with closing(LocalLauncher(ENGINES.host, ENGINES.ports)) as local:
        asyncio.run(serve(local))
