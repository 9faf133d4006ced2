"""The per-rank trainer, which executes training, export and checkpoint commands.

In a direct weight sync, all ranks gather the weights on device, and rank 0 sends them to the engines. It runs
between steps on the training thread, so NCCL operations have a single order. The two latest published versions are
also kept in host memory, one copy per shard, for engines that request them late.
"""

import math
import time
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from executor.trainer.algorithms import losses
from executor.trainer.algorithms.advantages import load_estimator
from executor.trainer.batch import (
    Sample,
    Softmax,
    StepPlan,
    StepResult,
    Streamed,
    TrainBatch,
    divisor_of,
    parts_of,
    plan_of,
)
from executor.trainer.colocation.bucket_sender import BucketSender
from executor.trainer.colocation.offload import host_tensor
from executor.trainer.common.backend import Backend, RankPosition, Split, Stream, Work, add_sums
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.common.loss import SUMS
from executor.trainer.common.reload import score_written
from executor.trainer.common.transfer import DirectTransfer, describe
from executor.trainer.hybrid.members import Members
from executor.trainer.models.shape import ModelShape, read_shape, refuse_adapter
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import ESTIMATORS, LOSSES, GrpoConfig
from libra.core.errors import UserError
from libra.cost.hardware import GIB
from libra.cost.training.memory import TRAIN_WORKSPACE_GIB

_ENGINE_HEADROOM_GIB = 4.0
"""The free GPU memory to leave for a paused colocated engine's peaks. Below this, torch's cache is emptied."""
_WARM_UP_PIECE_BYTES = 2**25


class Trainer:
    """One rank's trainer, which owns its shards of the policy, optimizer and reference model.

    Construction loads the weights, and the spec's checkpoint if any. For each command, all ranks run the same
    collectives, and a `UserError` is raised on all of them, so they stay in sync.

    Args:
        random_shape: If given, train a random model of this shape instead, to benchmark Megatron.
    """

    def __init__(
        self, spec: TrainerSpec, place: RankPosition, random_shape: ModelShape | None = None
    ) -> None:
        self.spec = spec
        self.place = place
        self.version = spec.start_version
        self._config = spec.config
        _load_plugins(spec.config.grpo)
        refuse_adapter(spec.model_path)
        self._shape = random_shape or read_shape(spec.model_path, fsdp=spec.config.fsdp)
        self._backend = _backend_of(spec, place, self._shape, None if random_shape else spec.model_path)
        self.notes, self.packer = self._backend.notes, self._backend.packer
        self.members = Members(spec, self._backend)
        self.optimizer, self.weights = self._backend.optimizer, self._backend.stream
        self._writing: Future[None] | None = None
        self._has_device, self._streamed, self._streamed_sums = False, Streamed(), dict[str, float]()
        if spec.checkpoint:
            found = self._backend.load(spec.checkpoint)
            if found != spec.start_version:
                raise UserError(
                    f"{spec.checkpoint}: holds version {found}, not {spec.start_version}; name another checkpoint"
                )
        self._offloader = self._backend.offloader() if spec.colocated and not spec.keeps_memory else None
        if self._offloader is not None:
            self._offloader.offload()
        self.vacate()

    def vacate(self, for_engine_start: bool = False) -> None:
        """If colocated, free temporary GPU memory for the rollout engine and wait for all ranks.

        Args:
            for_engine_start: Empty torch's cache even if memory is not low, because a starting engine needs
                its full memory budget.
        """
        if not self.spec.colocated:
            return
        if torch.cuda.is_available():
            torch.cuda.synchronize()
            has_room = self.spec.keeps_memory and torch.cuda.mem_get_info()[0] >= _ENGINE_HEADROOM_GIB * GIB
            if for_engine_start or not has_room:
                torch.cuda.empty_cache()
        dist.barrier(group=self.place.control)

    def warm_up(self) -> tuple[float, float] | None:
        """Run a worst-case forward and backward pass, so that a layout that does not fit fails early.

        There is one full micro-batch per pipeline stage, because the first stage keeps that many in flight.
        Weights, optimizer state and RNG state are unchanged.

        Returns:
            The free and total GiB of the fullest GPU afterwards, or None on CPUs.
        """
        config, on_gpu = self._config, torch.cuda.is_available()
        length = config.max_seq_length_tokens
        count = self.place.dp_size * self.place.pp_size * max(1, config.budget_tokens // length)
        with (
            torch.random.fork_rng([torch.cuda.current_device()] if on_gpu else []),
            _reserve_engine_memory(self.spec.engine_gib if on_gpu else 0.0),
        ):
            self._prepare_device()
            self._backend.warm_up(Work.weightless(count, length, self._shape.vocab_size))
        # Warm up the all-reduce that the gradient norm uses.
        dist.all_reduce(torch.zeros(1, device=self._backend.weights[0].device))
        self.discard()
        if self.spec.colocated:
            deque(self.weights.pieces(_WARM_UP_PIECE_BYTES), maxlen=0)
        self.vacate(for_engine_start=True)
        if not on_gpu:
            return None
        free, total = min(all_gather_json(torch.cuda.mem_get_info(), self.place.control))
        return free / GIB, total / GIB

    def _prepare_device(self) -> None:
        """Restore offloaded state to the GPU and zero the gradients, at most once per step."""
        if not self._has_device:
            if self._offloader is not None:
                self._offloader.restore()
            self._backend.zero_gradients()
            self._has_device = True

    def discard(self) -> None:
        """Discard the gradients accumulated ahead of the next train step, and offload GPU memory if enabled."""
        if self._has_device and self._offloader is not None:
            self._offloader.offload()
        self._has_device, self._streamed, self._streamed_sums = False, Streamed(), {}

    def accumulate(self, piece: TrainBatch, version: int, dp_ranks: Sequence[int] = ()) -> None:
        """Compute gradients early for the complete GRPO groups in `piece`, a part of the next batch.

        An empty `piece` discards the accumulated gradients. The train step recomputes any discarded or lost
        gradients.

        Args:
            version: The policy version that the next train step will produce.
            dp_ranks: The DP ranks that compute, or empty for all. Other ranks leave their GPUs untouched.
        """
        start_s, plan, place = time.perf_counter(), self._plan(piece, version), self.place
        if self._config.grpo.mini_batches > 1:
            raise UserError(
                "trainer: mini-batches are cut from the whole batch; set mini_batches to 1 to stream"
            )
        name = self._config.grpo.advantage
        if (ESTIMATORS.get(name) or load_estimator(name)[1]).needs_whole_batch:
            raise UserError(f"trainer: advantage {name} needs the whole batch; set stream_training to false")
        if self._config.fsdp and 0 < len(dp_ranks) < place.dp_size:
            raise UserError("trainer: FSDP's ranks can only compute together; set stream_training to false")
        if not piece.samples:
            self.discard()
        elif self._streamed.add(piece) and plan.samples:
            divisor = divisor_of(plan, self._config.grpo.loss_aggregation)
            work = Work(replace(plan, weights=plan.weights * divisor), piece.softmax)
            sums: dict[str, float] | None = {}
            if not dp_ranks:
                self._prepare_device()
                sums = self.members.accumulate(work)
            elif place.dp_rank in dp_ranks:
                self._prepare_device()
                first = list(dp_ranks).index(place.dp_rank) - place.dp_rank
                sums = self._backend.accumulate(work, Split(len(dp_ranks), first, place.dp_size))
            if sums is None:  # A borrowed trainer replica was lost.
                self.discard()
            else:
                self._streamed_sums = add_sums(self._streamed_sums, sums)
                self._streamed.busy_s += time.perf_counter() - start_s

    def _plan(self, batch: TrainBatch, version: int) -> StepPlan:
        if version != self.version + 1:
            raise UserError(f"trainer: step to version {version} asked for at version {self.version}")
        self._check_routes(batch.samples)
        plan = plan_of(batch, self._config)
        unrouted = plan.samples and all(sample.routed_experts is None for sample in batch.samples)
        if self._config.routing_replay and unrouted:
            raise UserError(
                "executor.trainer.routing_replay: true, but no trajectory has routed experts; use engines that "
                "return them, or set it to false"
            )
        return plan

    def _check_routes(self, samples: Sequence[Sample]) -> None:
        """Reject samples whose recorded MoE routing does not fit this model.

        Every rank checks the whole batch, not just its own part, so that all ranks fail together.
        """
        shape = self._shape
        for sample in samples if self._config.routing_replay else ():
            if (routes := sample.routed_experts) is None:
                continue
            (layers, top_k), highest = routes.shape[1:], int(routes.max(initial=0))
            if (layers, top_k) != (shape.num_layers, shape.experts_per_token) or highest >= shape.num_experts:
                raise UserError(
                    f"trajectory {sample.trajectory_id}: its routed experts are {top_k} in each of {layers} layers, "
                    f"numbered up to {highest}, but the model takes {shape.experts_per_token} of {shape.num_experts} "
                    f"in each of {shape.num_layers}; serve the model that is trained"
                )

    def step(self, batch: TrainBatch, version: int) -> StepResult:
        """Run a train step on `batch`, producing policy `version`.

        GRPO groups with equal rewards are normally dropped, and the weights are unchanged if no sample
        remains. Gradients computed early by `accumulate` never change the result: they are reused only if all
        their groups are in `batch`.
        """
        start_s, repeated = time.perf_counter() - self._streamed.busy_s, self.members.num_repeated
        plan = self._plan(batch, version)
        if not self._streamed.is_part_of(batch):
            self.discard()
        rates = [self._config.lr_at(version, part) for part in range(self._config.grpo.mini_batches)]
        metrics, grad_norm = dict.fromkeys(_METRIC_NAMES, 0.0), 0.0
        if plan.samples:
            self._prepare_device()
            metrics, grad_norm = self._update(plan, batch.softmax, rates)
        num_streamed = plan.num_trajectories - self._streamed.remaining_of(plan).num_trajectories
        self.discard()
        offload_s = self._offloader.elapsed_s if self._offloader and plan.samples else 0.0
        self.version = version
        num_tokens = metrics["num_tokens"]
        per_token = 1.0 / max(1.0, num_tokens)
        num_inputs = sum(len(sample.tokens) - 1 for sample in plan.samples)
        return StepResult(
            version=version,
            loss=metrics["loss"],
            grad_norm=grad_norm,
            kl=metrics["kl"],
            mean_reward=plan.mean_reward,
            num_trajectories=plan.num_trajectories,
            num_tokens=int(num_tokens),
            num_zero_variance_groups=plan.num_zero_variance_groups,
            train_s=time.perf_counter() - start_s,
            clip_fraction=metrics["clipped"] * per_token,
            logprob_diff_mean=metrics["logprob_diff"] / max(1.0, num_tokens - metrics["unusable"]),
            logprob_diff_max=metrics["logprob_diff_max"],
            entropy=metrics["entropy"] * per_token,
            lr=rates[0],
            offload_s=offload_s,
            peak_memory_gib=torch.cuda.max_memory_allocated() / GIB if torch.cuda.is_available() else 0.0,
            updated=max(rates) > 0 and bool(plan.samples),
            num_joiners=len(self.members),
            num_repeated_passes=self.members.num_repeated - repeated,
            num_streamed=num_streamed,
            replayed_fraction=metrics["replayed"] / max(1, num_inputs),
            num_unusable_logprobs=int(metrics["unusable"]),
            effective_sample_size=metrics["weight"] ** 2 * per_token / (metrics["weight_squared"] or 1.0),
            capped_fraction=metrics["capped"] * per_token,
        )

    def _update(
        self, plan: StepPlan, softmax: Softmax, rates: Sequence[float]
    ) -> tuple[dict[str, float], float]:
        """Take one optimizer step per mini-batch, and return the global metrics and mean gradient norm."""
        first, *later = (Work(part, softmax) for part in parts_of(plan, self._config.grpo))
        # The first mini-batch needs no `before`, because the weights have not changed yet.
        parts = [first, *(replace(part, before=self.members.logprobs(part)) for part in later)]
        totals, norms = list[dict[str, float]](), list[float]()
        for part, lr in zip(parts, rates, strict=False):
            self.optimizer.config = replace(self._config.optimizer, lr=lr, min_lr=0.0)
            totals.append(self._reduce_metrics(self._gradients(part)))
            self._check_custom_loss(totals[-1]["loss"])
            norms.append(self._apply())
        metrics = {name: sum(total[name] for total in totals) for name in SUMS}
        metrics |= {name: metrics[name] / len(parts) for name in ("loss", "kl")}
        metrics["logprob_diff_max"] = max(total["logprob_diff_max"] for total in totals)
        return metrics, sum(norms) / len(parts)

    def _gradients(self, work: Work) -> dict[str, float]:
        """Compute this rank's gradients for `work` and return its summed metrics.

        Gradients that `accumulate` computed early are reused.
        """
        if self._streamed:
            scale = 1.0 / divisor_of(work.plan, self._config.grpo.loss_aggregation)
            for gradient in self._backend.gradients:
                gradient.mul_(scale)
            held = {k: v * scale if k in ("loss", "kl") else v for k, v in self._streamed_sums.items()}
            rest = replace(work, plan=self._streamed.remaining_of(work.plan))
            sums = self.members.accumulate(rest) if rest.plan.samples else {}
            if sums is not None:
                return add_sums(held, sums)
            self._streamed = Streamed()  # A borrowed trainer replica was lost.
        return self.members.gradients(work)

    def _apply(self) -> float:
        """Reduce the gradients, take an optimizer step and return the gradient norm.

        Temporary trainer replicas on lent GPUs also get the new weights.
        """
        self._backend.reduce_gradients()
        if self._writing is not None and self.optimizer.is_offloaded:
            wait([self._writing])  # The checkpoint writer reads the offloaded state in place.
        succeeded, norm = self.optimizer.step()
        if not succeeded:
            self._check_custom_loss(math.nan)
            raise RuntimeError("a gradient is infinite or not a number; resume from the last checkpoint")
        self.members.updated()
        return norm

    def _check_custom_loss(self, total: float) -> None:
        """Raise `UserError` on all ranks if `total`, the sum of a user-defined loss, is not finite.

        `total` covers all ranks, so a failure on any rank rejects the step.
        """
        if (name := self._config.grpo.loss) in LOSSES or math.isfinite(total):
            return
        messages = [line for lines in all_gather_json(losses.failures, self.place.control) for line in lines]
        losses.failures.clear()
        self.discard()
        if messages:
            raise UserError(messages[0])
        raise losses.load_loss(name).error(
            "gave a loss or gradient that is not finite; fix it, and run again"
        )

    def _reduce_metrics(self, sums: dict[str, float]) -> dict[str, float]:
        """Reduce the metrics over all DP and CP ranks, counting each TP group once."""
        counts = bool(sums) and self.place.tp_rank == 0
        added = [sums[name] if counts else 0.0 for name in SUMS]
        largest = [sums["logprob_diff_max"] if counts else 0.0]
        total, peak = torch.tensor(added, dtype=torch.float64), torch.tensor(largest, dtype=torch.float64)
        dist.all_reduce(total, group=self.place.control)
        dist.all_reduce(peak, dist.ReduceOp.MAX, group=self.place.control)
        return dict(zip(SUMS, total.tolist(), strict=True)) | {"logprob_diff_max": float(peak)}

    def logprobs(self, samples: tuple[Sample, ...], trial_adapter: str = "") -> list[NDArray[np.float32]]:
        """Return each sample's token log-probs under the current weights on rank 0, and [] elsewhere.

        The first token's log-prob is 0.

        Args:
            trial_adapter: A directory. If given, save a random test LoRA adapter there and score with it.
        """
        if trial_adapter:
            self.spec.check_writable(trial_adapter)
            with self._backend.trying_adapter(trial_adapter):
                return self.logprobs(samples)
        if not samples:
            return []
        self._check_routes(samples)
        micro_batches = self.packer.pack(samples, self.place.dp_rank, self.place.cp_rank)
        ends = np.cumsum([len(sample.tokens) for sample in samples])
        flat = self._backend.probe(micro_batches, int(ends[-1]))
        dist.all_reduce(flat, group=self.place.control)
        return np.split(flat.numpy(), ends[:-1]) if self.place.rank == 0 else []

    def gather_weights(self) -> dict[str, Tensor]:
        """Gather the weights in Hugging Face format on rank 0, returning {} on other ranks."""
        return {name: each.to("cpu", copy=True) for name, each in self.weights.read() if self.place.rank == 0}

    def write_weights(
        self,
        folder: str,
        copies: Mapping[Any, Tensor] | None = None,
        final: bool = False,
        float32: bool = False,
    ) -> None:
        """Export the weights to `folder` in Hugging Face format.

        Args:
            copies: This rank's saved shards of an earlier version, to export instead (see `Stream.read`).
            final: Write a full model, even with LoRA.
            float32: Merge the LoRA adapter in float32.
        """
        self.spec.check_writable(folder)
        if float32:
            cast(Any, self.weights).write(Path(folder), copies, final, self.place.control, float32=True)
        else:
            self._backend.write(folder, copies, final)

    def score_written(self, folder: str, samples: tuple[Sample, ...]) -> dict[str, Any]:
        """Score the samples' generated tokens with both the trainer and the exported model in `folder`.

        Ranks other than 0 return {}.
        """
        self.spec.check_writable(folder)
        if not (own := self.logprobs(samples)):
            return {}
        trained = np.concatenate([row[each.loss_mask] for row, each in zip(own, samples, strict=True)])
        device = self._backend.weights[0].device
        return score_written(Path(folder), self.spec, samples, device) | {"trainer": trained.tolist()}

    def save(self, folder: str) -> None:
        """Save a checkpoint to `folder` and wait for completion."""
        self.begin_save(folder)
        self.finish_save()

    def begin_save(self, folder: str) -> None:
        """Capture a checkpoint and write it to `folder` in the background."""
        self.spec.check_writable(folder)
        if self._writing is not None:
            wait([self._writing])
        write = self._backend.stage(self.version, folder)
        thread, group = self._writer
        self._writing = thread.submit(write, group)

    def finish_save(self) -> None:
        """Wait for the latest checkpoint write, raising `UserError` if it failed. This is thread-safe."""
        if self._writing is not None:
            self._writing.result()

    @cached_property
    def _writer(self) -> tuple[ThreadPoolExecutor, Any]:
        """The thread and process group reserved for writing checkpoints."""
        group = dist.new_group(backend="gloo", timeout=timedelta(seconds=self.spec.timeout_s))
        return ThreadPoolExecutor(1, "checkpoint"), group


def _load_plugins(config: GrpoConfig) -> None:
    """Load any custom advantage estimator and loss, so that broken ones fail before the first rollout."""
    if config.advantage not in ESTIMATORS:
        load_estimator(config.advantage)
    if config.loss not in LOSSES:
        losses.load_loss(config.loss)


@contextmanager
def _reserve_engine_memory(engine_gib: float) -> Generator[None]:
    """Temporarily cap torch's allocator to leave `engine_gib` for a colocated engine.

    The cap is needed because the engine may not have finished starting yet.
    """
    if not engine_gib:
        yield
        return
    total_gib = torch.cuda.mem_get_info()[1] / GIB
    # The workspace (CUDA context and NCCL buffers) is outside torch's allocator.
    torch.cuda.set_per_process_memory_fraction(max(0.0, 1 - (engine_gib + TRAIN_WORKSPACE_GIB) / total_gib))
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def _backend_of(spec: TrainerSpec, place: RankPosition, shape: ModelShape, folder: str | None) -> Backend:
    """Build the configured backend (FSDP or Megatron) without importing the other."""
    adam = spec.config.optimizer.as_run(colocated=spec.colocated)
    if spec.config.fsdp:
        from executor.trainer.fsdp.backend import FsdpBackend

        return FsdpBackend(spec, place, shape, adam)
    from executor.trainer.mcore.backend import MegatronBackend

    return MegatronBackend(spec, place, shape, folder, adam)


_METRIC_NAMES = (*SUMS, "logprob_diff_max")


class Publisher:
    """A per-rank store of recent weight versions, from which rollout engines are updated.

    Args:
        transfer: The sender that broadcasts weights to engines, used only on rank 0.
        control: The ranks' CPU process group, which coordinates transfers to colocated engines.
    """

    def __init__(self, stream: Stream, transfer: DirectTransfer, rank: int, control: Any = None) -> None:
        self.handover = BucketSender(stream, rank, control)
        self._stream, self._transfer, self._rank = stream, transfer, rank
        self._kept: dict[int, dict[Any, Tensor]] = {}  # By version, oldest first.

    def publish(self, version: int) -> None:
        """Copy the current weights to host memory as `version`."""
        self._transfer.free_closed()
        if version not in self._kept:
            copies = self._kept.pop(next(iter(self._kept))) if len(self._kept) == 2 else {}
            for shard, weight in self._stream.held():
                if shard not in copies:
                    copies[shard] = host_tensor(weight.numel(), weight.dtype).view(weight.shape)
                copies[shard].copy_(weight)
            self._kept[version] = copies

    def info(self) -> dict[str, Any]:
        """Return the latest published version and each weight's name, dtype and shape."""
        return {"version": self._newest(), "weights": describe(self._stream.described)}

    def push(self, replica_id: int, version: int, current_version: int) -> dict[str, Any]:
        """Broadcast a published weight version to a replica's group of engines.

        A failed transfer raises `UserError` on rank 0, and training can continue.
        """
        kept = self.kept(version)
        weights = self._stream.read(None if version == current_version else kept)
        try:
            tensors = (tensor for _, tensor in weights)
            return {"bytes": self._transfer.send(replica_id, version, tensors) if self._rank == 0 else 0}
        finally:
            deque(weights, maxlen=0)  # Every rank must finish all the gathers.

    def kept(self, version: int) -> dict[Any, Tensor]:
        """Return this rank's shards of a published version, or raise `UserError` if it is not stored."""
        if version not in self._kept:
            raise UserError(f"trainer: version {version} is not held, but {self._newest()}")
        return self._kept[version]

    def _newest(self) -> int:
        if not self._kept:
            raise UserError("trainer: no weights are held yet; publish with mode direct first")
        return list(self._kept)[-1]
