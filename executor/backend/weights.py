"""Publication of the trainer's weights, their delivery to rollout engines, and their verification."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np

from executor.backend.direct_sync import Broadcasts, Handover
from executor.backend.rounds import Rounds, TrainerTurns
from executor.engines.errors import EngineError
from executor.engines.http.client import EngineClient
from executor.engines.weights import UNPACKED, DiskUpdate, JointUpdate, Packing, WeightUpdate
from executor.storage.checkpoints import remove_in_background
from executor.system.error_text import first_line
from executor.system.launchers.base import Node
from executor.trainer.batch import Sample
from executor.trainer.buckets import BUCKET_BYTES
from executor.trainer.client import TrainerClient, weights_folder
from executor.trainer.models.any_family import MAX_PROBE_ERROR, PROBE_TOKENS, random_sample, short_tokens
from libra.core.errors import Key, UserError
from libra.core.ids import ReplicaId, WeightVersion

_PROBES_KEPT: Final = 8
_ADAPTER_ROUNDING: Final = 0.25
"""The bfloat16 log-prob error allowed with a random LoRA adapter, as a fraction of the adapter's effect.

Such an adapter makes a pretrained model sensitive to rounding. On SmolLM2-135M it moved log-probs by 3.1, and
a bfloat16 engine differed from a float32 trainer by 0.14.
"""


@dataclass(frozen=True, slots=True)
class Probe:
    """Test sequences and the trainer's log-probs for them, used to verify an engine's weights.

    Attributes:
        adapter: For LoRA runs, the directory of a random adapter and a second probe computed with it.
    """

    version: int
    samples: tuple[Sample, ...]
    expected: tuple[Any, ...]
    adapter: "tuple[Path, Probe] | None" = None


class PublishedWeights:
    """Publishes the trainer's weight versions and supplies them to engines, as their `WeightSource`.

    Engines only load completely published versions, which stay available during the load. The `keep_versions`
    newest directories are kept, as is each engine's latest. No train step starts during a broadcast.

    Engines launch from the initial weights, which are never deleted, and then update in place. A launch can
    take longer than a published directory is kept.

    Args:
        mode: The weight sync mode. `none` acts as `disk`, but only a resumed run's starting weights get
            published.
        start_path: The model directory that contains `start_version`.
        num_probes: The number of sequences used to verify loaded weights, or 0 to skip verification.
        master: The node of trainer rank 0.
        deadline_s: The timeout for one load or broadcast.
        backend: `gloo` or `nccl`, for direct transfers.
        dedicated: The non-colocated replicas under partial colocation, which get a broadcast.
        joint: Whether one broadcast serves all engines, which requires Libra's worker extension. Otherwise
            they sync in sequence.
        colocated_ranks: The trainer ranks on each replica's GPUs, which stream the weights in buckets. If an
            engine cannot receive the stream, sync falls back to disk and `say` logs a warning.
    """

    def __init__(
        self,
        trainer: TrainerClient,
        *,
        mode: Literal["none", "disk", "direct"],
        folder: Path,
        start_path: Path,
        start_version: int,
        keep_versions: int,
        vocab_size: int,
        num_probes: int,
        tolerance: float,
        master: Node,
        deadline_s: float = 300.0,
        backend: str = "gloo",
        packing: Packing = UNPACKED,
        dedicated: tuple[ReplicaId, ...] = (),
        joint: bool = False,
        colocated_ranks: Mapping[ReplicaId, Sequence[int]] | None = None,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._trainer = trainer
        self._mode: Literal["disk", "direct"] = "disk" if mode == "none" or colocated_ranks else mode
        self._dedicated = dedicated if colocated_ranks else ()
        self._say = say
        self._broadcasts = Broadcasts(trainer, master, backend, packing, deadline_s)
        self._broadcast_rounds = Rounds(self._broadcasts.transfer) if joint else None
        handover = Handover(trainer, colocated_ranks or {}, BUCKET_BYTES, deadline_s, self._fall_back)
        self._handover_rounds = Rounds(handover.transfer) if colocated_ranks else None
        self._unwritten = False  # Whether the published version is not on disk yet.
        self._writing = asyncio.Lock()
        self._folder = folder
        self._start_path = start_path
        self._start_version = start_version
        self._published = start_version
        self._keep = keep_versions
        self._tolerance = tolerance
        self._told: dict[ReplicaId, int] = {}  # The version of each replica's latest load.
        # The version saved to disk for direct sync before a trainer restart.
        self._rescued: int | None = None
        self.turns = TrainerTurns()
        rng = np.random.default_rng(0)
        self._probe_samples = tuple(random_sample(rng, vocab_size, 24) for _ in range(num_probes))
        self._probes: dict[int, Probe] = {}

    # Trainer side

    async def publish(self, version: int) -> None:
        """Make the trainer's current weights loadable by engines as `version`, or raise `UserError`."""
        self._unwritten = self._handover_rounds is not None
        if not self._unwritten:
            await self._trainer.publish(version, self._mode, self._folder if self._mode == "disk" else None)
        if self._dedicated:
            await self._trainer.publish(version, "direct")
        if (self._mode == "direct" or self._dedicated) and not self._broadcasts.weights:
            self._broadcasts.weights = await self._trainer.weight_info()
        if self._probe_samples:
            expected = await self._trainer.logprobs(self._probe_samples)
            self._probes[version] = Probe(version, self._probe_samples, tuple(expected))
            for old in sorted(self._probes)[:-_PROBES_KEPT]:
                del self._probes[old]
        self._published = version
        if self._mode == "disk":
            self._prune()
        elif self._rescued is not None and self._rescued not in self._told.values():
            remove_in_background(weights_folder(self._folder, self._rescued))
            self._rescued = None

    async def before_restart(self, version: int, write: Callable[[int, Path], Awaitable[None]]) -> None:
        """Save the published weights to disk with `write`, if a trainer restart would lose them.

        Direct sync serves weights from the trainer's memory, and the restarted trainer will only have
        `version`.
        """
        if self._mode == "direct" and self._published not in (self._start_version, version, self._rescued):
            await write(self._published, self._folder)
            self._rescued = self._published

    async def after_restart(self, version: int, master: Node) -> None:
        """Point weight sync at a restarted trainer, whose weights are at `version`.

        Engines must join new process groups. Raises `UserError` if the trainer fails.
        """
        self._broadcasts.restart(master)
        if self._mode == "direct" and self._published == version != self._start_version:
            await self._trainer.publish(version, "direct")

    def _prune(self) -> None:
        """Delete the weight directories that are no longer needed.

        Versions newer than the published one are left over from a run attempt interrupted after its last
        checkpoint.
        """
        folders = {path.name: path for path in self._folder.glob("v*") if path.is_dir()}
        newest = weights_folder(self._folder, self._published).name
        kept = set(sorted(name for name in folders if name <= newest)[-self._keep :])
        kept |= {weights_folder(self._folder, version).name for version in self._told.values()}
        for name in folders.keys() - kept:
            remove_in_background(folders[name])

    # Engine side

    def launch_from(self) -> tuple[str, WeightVersion]:
        """Return the model directory from which engines launch, and its weight version."""
        return str(self._start_path), WeightVersion(self._start_version)

    def published_version(self) -> WeightVersion:
        """Return the newest weight version that engines may load."""
        return WeightVersion(self._published)

    async def update(self, replica_id: ReplicaId, version: WeightVersion, tp: int) -> WeightUpdate:
        """Return how a replica should load `version`: from disk, by broadcast or from shared memory."""
        self._told[replica_id] = int(version)
        handover = None if replica_id in self._dedicated else self._handover_rounds
        if self._mode == "disk" and replica_id not in self._dedicated and not handover:
            return await self._from_disk(int(version))
        done = await self.turns.begin_transfer()  # The trainer may restart during this wait.
        try:
            if version != self._rescued and (rounds := handover or self._broadcast_rounds):
                return await self._joint_update(rounds, replica_id, version, tp, done)
            if version != self._rescued:
                return await self._broadcasts.alone(replica_id, version, tp, done)
        except BaseException:
            done()
            raise
        done()
        return await self._from_disk(int(version))

    def forget(self, replica_id: ReplicaId) -> None:
        """Allow the weight directory that a stopped replica last loaded to be deleted."""
        self._told.pop(replica_id, None)

    async def _joint_update(
        self,
        rounds: Rounds,
        replica_id: ReplicaId,
        version: WeightVersion,
        tp: int,
        end_turn: Callable[[], None],
    ) -> JointUpdate:
        receiver = await rounds.enter(replica_id, int(version), tp)

        def done() -> None:
            receiver.leave()
            end_turn()

        colocated = rounds is not self._broadcast_rounds
        return JointUpdate(receiver.load, done, colocated, partial(self._broadcasts.leave, replica_id))

    async def _from_disk(self, version: int) -> DiskUpdate:
        if version == self._start_version:  # The replica went to sleep before the first train step.
            return DiskUpdate(str(self._start_path))
        async with self._writing:
            if self._unwritten:  # No train step starts while a colocated replica is starting or waking.
                await self._trainer.publish(version, "disk", self._folder)
                self._unwritten = False
        path = weights_folder(self._folder, version)
        if not path.is_dir():
            raise UserError(f"weights version {version}: {path} is gone; raise weight_sync.keep_versions")
        return DiskUpdate(str(path))

    async def _fall_back(self, why: str) -> DiskUpdate:
        if self._handover_rounds is not None:
            self._handover_rounds = None
            self._say(f"warning: weights cannot be shared in memory, so they go through the disk: {why}")
        return await self._from_disk(self._published)

    async def verify(self, replica_id: ReplicaId, version: WeightVersion, client: EngineClient) -> None:
        """Raise `UserError` if the engine's log-probs differ from the trainer's, if verification is on."""
        probe = self._probes.get(int(version))
        if probe is None:
            return
        if gap := await self._compare_logprobs(probe, client):
            raise UserError(f"replica {replica_id}: serves other weights than version {version}: {gap}")

    async def probe_model(self, vocab_size: int, length: int, tries_adapter: bool = False) -> Probe:
        """Compute the trainer's log-probs for random sequences, which `check_model` compares with an engine's.

        A short and a long sequence are scored in one batch.

        Args:
            tries_adapter: Also score short sequences with a random LoRA adapter, because an all-zero adapter
                would hide engine bugs.
        """
        rng, adapter = np.random.default_rng(0), None
        samples = tuple(random_sample(rng, vocab_size, each) for each in (short_tokens(length), length))
        if tries_adapter:
            folder = self._folder.resolve() / "probe"
            short = (samples[0], random_sample(rng, vocab_size, min(length, PROBE_TOKENS)))
            expected = await self._trainer.logprobs(short, str(folder))
            adapter = folder, Probe(self._published, short, tuple(expected))
        return Probe(self._published, samples, tuple(await self._trainer.logprobs(samples)), adapter)

    async def check_model(self, probe: Probe, client: EngineClient) -> None:
        """Raise `UserError` if the engine and the trainer compute different log-probs from the same weights."""
        try:
            await self._check_model(probe, client)
        except EngineError as error:
            raise UserError(
                f"model {self._start_path}: vLLM cannot score a probe ({first_line(error)}); see the "
                "engine's log, and use another version of vLLM or another model"
            ) from error

    async def _check_model(self, probe: Probe, client: EngineClient) -> None:
        if gap := await self._compare_logprobs(probe, client):
            if self._tolerance > MAX_PROBE_ERROR["bfloat16"]:
                raise UserError(
                    f"model {self._start_path}: the engines in FP8 and the trainer disagree, so training would "
                    f"be wrong: {gap}",
                    fix=(
                        "leave out kv_cache_dtype or quantization under ",
                        Key("heterogeneous_rollout.engine"),
                    ),
                )
            raise UserError(
                f"model {self._start_path}: vLLM and transformers disagree, so training would be wrong: {gap}; "
                "use other versions of them, or another model"
            )
        if probe.adapter is None:
            return
        folder, adapted = probe.adapter
        error = await client.call_workers("libra_try_adapter", folder=str(folder))
        effect = float(np.abs(adapted.expected[0] - probe.expected[0]).mean())
        if why := error or await self._compare_logprobs(adapted, client, _ADAPTER_ROUNDING * effect):
            raise UserError(
                f"vLLM does not apply an adapter to {self._start_path} as the trainer does: {why}",
                key="trainer.lora",
                fix=("name other layers in ", Key("trainer.lora.target_modules"), ", or train all weights"),
            )
        await client.call_workers("libra_try_adapter", folder="")
        await client.reset_prefix_cache()

    async def _compare_logprobs(self, probe: Probe, client: EngineClient, in_bfloat16: float = 0.0) -> str:
        """Describe how the engine's log-probs differ from the trainer's, or return "" if they match.

        Only each sample's last tokens are compared, because they lie beyond any sliding attention window.

        Args:
            in_bfloat16: A minimum tolerance for the mean error, used only at bfloat16 or lower precision.
        """
        num_ranks = (await client.model_info()).num_ranks
        if num_ranks == 1:
            return self._describe_mismatch(
                probe, [await client.score(each.tokens.tolist()) for each in probe.samples], in_bfloat16
            )
        for rank in range(num_ranks):  # Each rank has its own copy of the non-expert weights.
            found = [await client.score(each.tokens.tolist(), dp_rank=rank) for each in probe.samples]
            if gap := self._describe_mismatch(probe, found, in_bfloat16):
                return f"on attention rank {rank}, {gap}"
        return ""

    def _describe_mismatch(self, probe: Probe, found: list[list[float]], in_bfloat16: float) -> str:
        pairs = zip(found, probe.expected, strict=True)
        errors = np.concatenate([np.abs(own - expected[1:])[-PROBE_TOKENS:] for own, expected in pairs])
        by_mean = self._tolerance >= MAX_PROBE_ERROR["bfloat16"]
        tolerance = max(self._tolerance, in_bfloat16 * by_mean)
        if (errors.mean() if by_mean else errors.max()) <= tolerance:
            return ""
        return (
            f"log-probs of a probe differ by up to {errors.max():.3g} and by {errors.mean():.3g} on average "
            f"(rounding explains {tolerance:.3g} {'on average' if by_mean else 'at most'})"
        )
