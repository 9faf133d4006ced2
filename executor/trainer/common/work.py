"""The input of a training pass over a batch, and its division among data-parallel ranks.

Token weights sum to 1 over a mini-batch, so the gradients from any number of partitions simply add up.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol, Self

import numpy as np
import torch
from torch import Tensor

from executor.trainer.batch import RAW, Sample, Softmax, StepPlan, TrainBatch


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
