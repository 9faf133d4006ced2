"""A mock trainer whose weights are the list of the batches that it has trained on."""

import asyncio
import dataclasses
import json
from collections import defaultdict
from pathlib import Path
from statistics import fmean

import numpy as np

from executor.trainer.client import TrainerLost, weights_folder
from libra.core.errors import UserError
from tests.support.stand_in_joiners import StandInCore
from tests.support.whole_system import speeds, tokens
from tests.support.whole_system.books import StepEntry
from tests.support.whole_system.properties.batches import check_batch

WEIGHTS_FILE = "trained.json"
_NUM_RANKS = 8


class Trainer(StandInCore):
    """Has the methods of `LaunchedTrainer`.

    Attributes:
        trained: For each step so far, the size of each group by its id.
        pushed: The version that it last broadcast.
        bucket_bytes: The size of the buckets in which it broadcasts.
    """

    def __init__(self, cluster, experiment, checkpoint):
        super().__init__()
        self._cluster, self._scene, self._experiment = cluster, cluster.scene, experiment
        self.pushed, self.bucket_bytes = tokens.NO_WEIGHTS, 0
        self._groups, self._members = {}, defaultdict(list)
        self._restore(checkpoint)

    def _restore(self, checkpoint):
        self.trained = json.loads((checkpoint / WEIGHTS_FILE).read_text()) if checkpoint else []
        self.version, self._streamed = len(self.trained), {}

    async def _work(self, seconds):
        self._scene.on_tick()
        await asyncio.sleep(seconds)
        if self._scene.strikes("trainer_dies") or self.death.is_set():
            self.death.set()
            raise TrainerLost("trainer rank 0 ended with status 9")

    async def wait_ready(self, timeout_s=0):
        await self._work(0.01)
        return self.version

    async def launch(self, ranks):
        self.death.clear()
        self._members.clear()
        self._restore(ranks.checkpoint)
        await asyncio.sleep(speeds.LAUNCH_S)

    async def empty_cache(self):
        await self._work(0)

    # -- training -------------------------------------------------------------------------------------------

    async def accumulate(self, piece, version, dp_ranks=()):
        self._scene.require(version == self.version + 1, "a gradient is for another step than the next")
        if not piece.samples:
            self._streamed.clear()
        elif not dp_ranks:
            self._check_gpus()
        self._streamed |= {each.trajectory_id: each.reward for each in piece.samples}
        await self._work(speeds.train_s(sum(len(each.tokens) for each in piece.samples), updates=False))

    async def step(self, batch, version):
        scene, clock = self._scene, asyncio.get_running_loop().time
        self._check_gpus()
        is_stale = any(each.exited_s < clock() - 1 for group in self._members.values() for each in group)
        scene.require(not is_stale, "the trainer keeps a broadcast group with an engine that has exited")
        groups = check_batch(scene, batch.samples, version, self.trained)
        rewards = {each.trajectory_id: each.reward for each in batch.samples}
        scene.require(
            self._streamed.items() <= rewards.items(), "a streamed gradient is not of the step's batch"
        )
        num_tokens = sum(
            len(each.tokens) for each in batch.samples if each.trajectory_id not in self._streamed
        )
        started_s, self._streamed = clock(), {}
        await self._work(speeds.train_s(num_tokens, updates=True))
        self.signal = not scene.strikes("no_signal")
        result = await super().step(batch, version)
        self.trained = [*self.trained, groups]
        scene.books.steps.append(StepEntry(version, batch.samples, started_s, clock(), self.signal))
        entropy = min(version, 8)
        gap = self._logprob_gap(batch.samples, version, entropy)
        return dataclasses.replace(result, lr=1e-6, entropy=entropy, logprob_diff_mean=gap)

    def _logprob_gap(self, samples, version, entropy):
        """Return a gap that rounding and staleness explain, unless `gap_jumps` strikes in an on-policy step."""
        staleness = fmean(version - 1 - each for each in tokens.versions_in(samples))
        if not staleness and self.signal and self._scene.strikes("gap_jumps"):
            return 0.5
        # Libra takes an attempt's first gap for rounding, and after steps without a signal that step can be stale.
        return 0.01 * entropy + (0 if "no_signal" in self._scene.happened else 0.1 * staleness)

    def _check_gpus(self):
        experiment = self._experiment
        for engine in self._cluster.alive if experiment.colocate else ():
            is_free = engine.frees_gpus or min(engine.gpus) >= experiment.train_gpus
            self._scene.require(is_free, "the trainer computes on the GPU of an engine that is awake")

    async def logprobs(self, samples, trial_adapter=""):
        if trial_adapter:
            Path(trial_adapter).mkdir(parents=True, exist_ok=True)
        version = self.version + tokens.ADAPTER_EFFECT * bool(trial_adapter)
        return [tokens.logprob(each.tokens, version).astype(np.float32) for each in samples]

    async def score_written(self, folder, samples):
        for each in samples:
            is_generated = [tokens.is_generated(token) for token in each.tokens.tolist()]
            is_right = self._scene.job.is_playback or each.loss_mask.tolist() == is_generated
            self._scene.require(is_right, "the final check scores other tokens than the model's")
        self.kept = [0.5] if self._scene.strikes("gain_lost") else []
        return await super().score_written(folder, samples)

    # -- weights --------------------------------------------------------------------------------------------

    async def publish(self, version, mode, folder=None):
        self._scene.require(version == self.version, "weights are published under another version")
        await self._work(speeds.PUBLISH_S)
        if self._scene.strikes("publish_fails"):
            raise UserError("trainer: the publication was made to fail")
        if folder is not None:
            await self.write_kept(version, folder)

    async def write_kept(self, version, folder):
        weights_folder(folder, version).mkdir(parents=True, exist_ok=True)
        (weights_folder(folder, version) / "model.safetensors").write_text(str(version))

    async def init_direct(
        self, replica_id, host, port, world_size, backend, timeout_s, bucket_bytes, *_, **__
    ):
        self._groups[port], self.bucket_bytes = world_size, bucket_bytes

    def join(self, engine, info):
        """Let an engine's workers join a broadcast group."""
        self._members[info["master_port"]].append(engine)
        size, first = info["world_size"], info["rank_offset"]
        is_right = self._groups.get(info["master_port"], size) == size and 1 <= first <= size - engine.tp
        self._scene.require(is_right, "an engine joins a broadcast with wrong ranks", info)
        self._scene.require("packed" not in info, "an engine gets an option that its vLLM lacks", info)

    async def abort_direct(self, port):
        self._members.pop(port, None)

    async def push(self, replica_id, version):
        self.pushed = version
        await self._work(speeds.LOAD_S)

    async def open_handover(self, version, ranks, bucket_bytes):
        self._scene.require(version == self.version, "weights are handed over under another version")
        await self._work(0)
        return {"weights": [], "handles": [{}] * _NUM_RANKS}

    async def hand_over(self, ranks, timeout_s):
        """Give up, as the real ranks do, on an engine that takes nothing for `timeout_s`."""
        stuck = {
            gpu for each in self._cluster.alive if each.fault in ("hangs", "load_hangs") for gpu in each.gpus
        }
        stuck &= set(ranks)
        await self._work(timeout_s if stuck else speeds.LOAD_S)
        return ["the engine took no weights" * (rank in stuck) for rank in range(_NUM_RANKS)]

    # -- checkpoints ----------------------------------------------------------------------------------------

    async def save(self, folder):
        Path(folder).mkdir(parents=True)
        (Path(folder) / WEIGHTS_FILE).write_text(json.dumps(self.trained))
        self._scene.books.saved.append(self.version)
        await self._work(0)

    async def finish_save(self):
        await self._work(speeds.SAVE_S)
