"""The interface between the training loop and a training backend. Does not import Megatron.

A training pass divides its batch among the data-parallel ranks. Token weights are normalized over a mini-batch, so
the gradients from any number of partitions simply add up.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol, Self

import numpy as np
import torch
from torch import Tensor

from executor.trainer.batch import RAW, Sample, Softmax, StepPlan, TrainBatch
from executor.trainer.packing import Packed, Packer
from libra.config.executor.trainer import GrpoConfig, OptimizerConfig


class _Link(Protocol):
    """A connection between the main trainer and a rollout replica that is lent to training.

    The rank at the other end is outside this rank's process groups.
    """

    def send(self, message: dict[str, Any], /) -> None: ...
    def send_bytes(self, data: bytes, /) -> None: ...
    def send_tensors(self, tensors: Sequence[Tensor], /) -> None: ...
    def receive(self) -> dict[str, Any]: ...
    def receive_bytes(self, num_bytes: int, /) -> bytes: ...
    def receive_into(self, tensors: Sequence[Tensor], /) -> None: ...


@dataclass(frozen=True, slots=True)
class Work:
    """The input of one training pass, before it is divided among data-parallel ranks.

    Attributes:
        before: The old policy's log-probs, concatenated over samples. It is None in a batch's first optimizer
            step, because the weights have not changed yet.
    """

    plan: StepPlan
    softmax: Softmax = RAW
    before: Tensor | None = None

    @property
    def num_tokens(self) -> int:
        """The total token count of all samples, including prompts."""
        return sum(len(sample.tokens) for sample in self.plan.samples)

    def send(self, link: _Link) -> None:
        """Serialize this training input and send it over `link`, for `receive` to read."""
        plan, before = self.plan, [] if self.before is None else [self.before]
        batch = TrainBatch(plan.samples, self.softmax).to_bytes()
        scales = {"advantages": plan.advantages.tolist(), "weights": plan.weights.tolist()}
        link.send({"bytes": len(batch), "before": bool(before), **scales})
        link.send_bytes(batch)
        link.send_tensors(before)

    @classmethod
    def receive(cls, link: _Link) -> Self:
        """Read a training input written by `send`, propagating any connection errors."""
        head = link.receive()
        batch = TrainBatch.from_bytes(link.receive_bytes(head["bytes"]))
        plan = StepPlan(batch.samples, np.array(head["advantages"]), np.array(head["weights"]), 0, 0.0)
        work = cls(plan, batch.softmax)
        if head["before"]:
            before = torch.empty(work.num_tokens, device="cpu")
            link.receive_into([before])
            return replace(work, before=before)
        return work

    @classmethod
    def weightless(cls, count: int = 1, length: int = 8, vocab_size: int = 1) -> Self:
        """Create a warm-up input of random trajectories, which compiles kernels but gives zero gradients."""
        rows = np.random.default_rng(0).integers(0, vocab_size, (count, length), dtype=np.int32)
        mask, zeros = np.arange(length) > 0, np.zeros(length, np.float32)
        samples = tuple(Sample(-1 - i, -1 - i, row, mask, zeros, 0.0) for i, row in enumerate(rows))
        return cls(StepPlan(samples, np.zeros(count), np.zeros(count), 0, 0.0))


@dataclass(frozen=True, slots=True)
class Split:
    """The division of a batch into one partition per data-parallel (DP) rank.

    Attributes:
        count: The number of partitions, including those for GPUs borrowed from rollout.
        first: The offset added to a rank's DP index to get its partition.
        core_dp: The main trainer's DP size, over which gradients are reduced.
    """

    count: int
    first: int
    core_dp: int


def add_sums(first: dict[str, float], second: dict[str, float]) -> dict[str, float]:
    """Combine the metrics of two passes, either of which may be empty."""
    if not (first and second):
        return first or second
    return {
        name: max(own, second[name]) if name.endswith("_max") else own + second[name]
        for name, own in first.items()
    }


@dataclass(frozen=True, slots=True)
class RankPosition:
    """This rank's position in the parallel layout.

    Attributes:
        control: The gloo group, for CPU tensors, over which ranks agree on what to do next.
    """

    rank: int
    tp_rank: int
    dp_rank: int
    dp_size: int
    pp_rank: int
    pp_size: int
    control: Any
    cp_rank: int = 0

    @property
    def is_last_stage(self) -> bool:
        """Whether this rank is in the last pipeline stage, which computes logits and losses."""
        return self.pp_rank == self.pp_size - 1

    @property
    def speaks_for_stage(self) -> bool:
        """Whether this rank represents its pipeline stage, which it does if its TP, CP and DP ranks are all 0."""
        return self.tp_rank == self.cp_rank == self.dp_rank == 0


class Stream(Protocol):
    """A source of the weights that rollout engines load, named as in the model's files.

    Attributes:
        described: Each weight's shape and dtype as a meta-device tensor, in the order of `read`.
        shards: This rank's parameter shards, each with a `weight`.
    """

    described: dict[str, Tensor]

    @property
    def shards(self) -> Sequence[Any]: ...

    def held(self) -> Iterator[tuple[Any, Tensor]]:
        """Yield (shard, current value) for each weight shard that this rank contributes to the gathered model."""
        ...

    def read(self, copies: Mapping[Any, Tensor] | None = None) -> Iterator[tuple[str, Tensor]]:
        """Yield each full weight with its name. Every rank must consume the whole iterator.

        Args:
            copies: An earlier snapshot from `held`, to use instead of the current values.
        """
        ...

    def pieces(self, most_bytes: int) -> Iterator[Tensor]:
        """Yield the weights' data in order, splitting large weights into tensors of about `most_bytes`.

        Splits fall at multiples of 16 bytes.
        """
        ...


class Optimizer(Protocol):
    """The interface of a training backend's optimizer.

    Attributes:
        is_offloaded: Whether the state is offloaded. Checkpoints then read it in place, so a step must wait
            until they are written.
    """

    config: OptimizerConfig
    is_offloaded: bool

    def step(self) -> tuple[bool, float]:
        """Update the weights, unless the gradient is not finite.

        Returns:
            Whether the update was applied, and the gradient norm before clipping.
        """
        ...


class Offloading(Protocol):
    """An offloader that frees a colocated rank's GPU memory between train steps, and restores it.

    Attributes:
        elapsed_s: The combined seconds of the last `restore` and `offload` calls.
    """

    elapsed_s: float

    def offload(self) -> None: ...
    def restore(self) -> None: ...


class Backend(ABC):
    """One rank's shard of a model, which computes log-probs and gradients and updates and saves weights.

    All ranks must call each method together. Only with Megatron may some DP ranks `accumulate` without the others.

    Attributes:
        weights: This rank's trainable tensors.
        notes: Behavior that a user might not expect, one line each.
    """

    place: RankPosition
    packer: Packer
    weights: list[Any]
    notes: tuple[str, ...] = ()
    _settings: GrpoConfig

    @cached_property
    @abstractmethod
    def optimizer(self) -> Optimizer:
        """The optimizer, built on first use."""

    @cached_property
    @abstractmethod
    def stream(self) -> Stream:
        """The source of weights to sync to rollout engines, built on first use."""

    @property
    @abstractmethod
    def gradients(self) -> list[Tensor]:
        """This rank's accumulated gradients, in float32."""

    @abstractmethod
    def zero_gradients(self) -> None:
        """Reset the accumulated gradients."""

    @abstractmethod
    def score(self, batches: list[Packed], softmax: Softmax, reference: bool = False) -> list[Tensor]:
        """Return each micro-batch's policy or reference log-probs, or [] on a rank without logits."""

    @abstractmethod
    def train(
        self,
        batches: list[Packed],
        softmax: Softmax,
        references: list[Tensor] | None,
        before: list[Tensor] | None,
        dp_size: int,
    ) -> dict[str, Tensor]:
        """Run forward and backward passes to accumulate gradients, and return the summed loss metrics.

        Args:
            references: Each micro-batch's log-probs under the reference model.
            before: Each micro-batch's log-probs from before the batch's first optimizer step.
            dp_size: The number of ranks that reduce the gradients.
        """

    @abstractmethod
    def reduce_gradients(self) -> None:
        """Sum the accumulated gradients across ranks. Call this once per optimizer step."""

    @abstractmethod
    def offloader(self) -> Offloading:
        """Return the object that frees this rank's GPU memory between train steps."""

    @abstractmethod
    def write(self, folder: str, copies: Mapping[Any, Tensor] | None, final: bool) -> None:
        """Write the weights to a folder for rollout engines to load.

        Args:
            copies: An earlier snapshot of the shards, to write instead of the current weights.
            final: Write a full model even when training a LoRA adapter.
        """

    @abstractmethod
    def stage(self, version: int, folder: str | Path) -> Callable[[Any], None]:
        """Snapshot a checkpoint, and return a function that takes a gloo group and writes the snapshot."""

    @abstractmethod
    def load(self, folder: str | Path) -> int:
        """Load a checkpoint and return its weight version, raising UserError if it cannot be used."""

    def trying_adapter(self, folder: str) -> AbstractContextManager[None]:
        """Return a context that uses a random LoRA adapter, also written to `folder`. Requires LoRA support."""
        raise NotImplementedError

    def accumulate(self, work: Work, split: Split) -> dict[str, float]:
        """Accumulate this rank's gradients, and return its summed metrics (empty if it has no logits)."""
        batches, softmax, references, before = self._pack(work, split), work.softmax, None, None
        if self._settings.kl_coef > 0:
            references = self.score(batches, softmax, reference=True)
        if work.before is not None:
            device = self.weights[0].device
            before = [work.before[torch.from_numpy(batch.places)].to(device) for batch in batches]
        sums = self.train(batches, softmax, references, before, split.core_dp)
        return {name: float(value) for name, value in sums.items()}

    def warm_up(self, work: Work) -> None:
        """Run a warm-up training pass and gradient reduction.

        The pass uses the default loss, so that a user-defined loss's state is untouched.
        """
        settings, self._settings = self._settings, GrpoConfig(kl_coef=self._settings.kl_coef)
        try:
            self.accumulate(work, Split(self.place.dp_size, 0, self.place.dp_size))
        finally:
            self._settings = settings
        self.reduce_gradients()

    def logprobs(self, work: Work, split: Split) -> Tensor:
        """Return the log-probs of this rank's trained tokens in a batch-wide vector, with 0 elsewhere.

        Summing over all ranks gives the whole batch's log-probs.
        """
        return self.scatter(self._pack(work, split), work.num_tokens, work.softmax)

    def probe(self, batches: list[Packed], num_tokens: int) -> Tensor:
        """Compute log-probs outside a train step, as a vector of `num_tokens` with 0 for other ranks' tokens."""
        return self.scatter(batches, num_tokens)

    def scatter(self, batches: list[Packed], num_tokens: int, softmax: Softmax = RAW) -> Tensor:
        """Compute the micro-batches' log-probs, and return them in a vector with one slot per batch token.

        Only TP rank 0 of the last pipeline stage fills its slots. Other ranks return zeros.
        """
        rows = self.score(batches, softmax)
        flat = torch.zeros(num_tokens, device="cpu")
        if self.place.is_last_stage and self.place.tp_rank == 0:
            for batch, found in zip(batches, rows, strict=True):
                flat[torch.from_numpy(batch.places)] = found.cpu()
        return flat

    def _pack(self, work: Work, split: Split) -> list[Packed]:
        plan, place = work.plan, self.place
        packer = replace(self.packer, dp_size=split.count)
        return packer.pack(
            plan.samples, split.first + place.dp_rank, place.cp_rank, plan.advantages, plan.weights
        )
