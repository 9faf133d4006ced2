"""The input and result of a train step: trajectories, advantages, padded arrays and metrics. Loads no torch.

The token weights of a step sum to 1 however it is split, so losses and gradients add up over ranks and micro-batches.
The trainer packs its micro-batches (`executor.trainer.packing`); its passes also take the padded ones of `split`.
"""

import io
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from executor.trainer._algorithms.advantages import estimate
from executor.trainer._algorithms.advantages import group_advantages as group_advantages  # released here
from libra.core.errors import UserError


@dataclass(frozen=True, slots=True)
class Sample:
    """A sequence of n tokens of one finished trajectory, prompts and tool results included.

    tokens: int32. loss_mask: bool, True for tokens that the policy generated; never the first. rollout_logprobs:
    float32, the engine's log-probs of those tokens under the batch's `Softmax`, 0 elsewhere.
    routed_experts: for `routing_replay`, integers [at most n, MoE layers, top-k]. Row i has the experts that the
    engine used when token i was its input. The trainer routes a token itself where its row is all -1, names an expert
    twice, or lies beyond the array's end, as that of the last token does.
    is_fork: a further sequence of the trajectory of the sample before it. Together they count as one trajectory.
    """

    trajectory_id: int
    group_id: int
    tokens: NDArray[np.int32]
    loss_mask: NDArray[np.bool_]
    rollout_logprobs: NDArray[np.float32]
    reward: float
    routed_experts: NDArray[np.integer[Any]] | None = None
    is_fork: bool = False

    def __post_init__(self) -> None:
        if not len(self.tokens) == len(self.loss_mask) == len(self.rollout_logprobs):
            raise ValueError(
                f"trajectory {self.trajectory_id}: tokens, loss_mask and rollout_logprobs differ in length"
            )
        if len(self.tokens) < 2 or self.loss_mask[0]:
            raise ValueError(f"trajectory {self.trajectory_id}: a generated token needs one before it")
        routes = self.routed_experts
        if routes is not None and (
            routes.ndim != 3 or len(routes) > len(self.tokens) or routes.dtype.kind not in "iu"
        ):
            raise ValueError(
                f"trajectory {self.trajectory_id}: routed_experts must be integers [at most {len(self.tokens)} "
                f"tokens, layers, top-k], got {routes.dtype} {list(routes.shape)}"
            )

    @property
    def num_loss_tokens(self) -> int:
        """Tokens that are trained on."""
        return int(self.loss_mask.sum())


@dataclass(frozen=True, slots=True)
class Softmax:
    """The distribution that log-probs are taken under. allowed_token_ids: empty for the whole vocabulary."""

    temperature: float = 1.0
    allowed_token_ids: tuple[int, ...] = ()

    @classmethod
    def of_engines(cls, temperature: float, allowed_token_ids: tuple[int, ...] | None) -> Self:
        """What engines report: raw log-probs at temperature 1, and otherwise those after all logit processing."""
        return cls() if temperature == 1 else cls(temperature, allowed_token_ids or ())


RAW = Softmax()


@dataclass(frozen=True, slots=True)
class TrainBatch:
    """The trajectories of one train step; members of a group may stand anywhere in it."""

    samples: tuple[Sample, ...]
    softmax: Softmax = RAW

    def to_bytes(self) -> bytes:
        """As `from_bytes` reads it: ragged arrays end to end, with the offsets of their starts."""
        samples = self.samples
        routes: dict[str, Any] = {
            f"routed_experts_{number}": _narrowed(sample.routed_experts)
            for number, sample in enumerate(samples)
            if sample.routed_experts is not None
        }
        out = io.BytesIO()
        np.savez(
            out,
            temperature=np.float64(self.softmax.temperature),
            allowed_token_ids=np.array(self.softmax.allowed_token_ids, np.int32),
            trajectory_ids=np.array([s.trajectory_id for s in samples], np.int64),
            group_ids=np.array([s.group_id for s in samples], np.int64),
            rewards=np.array([s.reward for s in samples], np.float64),
            is_fork=np.array([s.is_fork for s in samples], np.bool_),
            tokens=_joined([s.tokens for s in samples], np.int32),
            loss_mask=_joined([s.loss_mask for s in samples], np.bool_),
            rollout_logprobs=_joined([s.rollout_logprobs for s in samples], np.float32),
            offsets=np.cumsum([0, *(len(s.tokens) for s in samples)], dtype=np.int64),
            **routes,
        )
        return out.getvalue()

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Raises ValueError for anything that `to_bytes` did not make."""
        with np.load(io.BytesIO(data), allow_pickle=False) as npz:
            arrays = {name: npz[name] for name in npz.files}
        try:
            cuts = arrays["offsets"][1:-1]
            columns = [np.split(arrays[name], cuts) for name in ("tokens", "loss_mask", "rollout_logprobs")]
            heads = zip(arrays["trajectory_ids"], arrays["group_ids"], arrays["rewards"], strict=True)
            if len(arrays["offsets"]) == 1:
                return cls(())
            routes = [arrays.get(f"routed_experts_{number}") for number in range(len(cuts) + 1)]
            forks = arrays["is_fork"].tolist() if "is_fork" in arrays else [False] * len(routes)
            return cls(
                tuple(
                    Sample(int(trajectory), int(group), tokens, mask, logprobs, float(reward), experts, fork)
                    for (trajectory, group, reward), experts, fork, tokens, mask, logprobs in zip(
                        heads, routes, forks, *columns, strict=True
                    )
                ),
                Softmax(
                    float(arrays.get("temperature", 1)), tuple(map(int, arrays.get("allowed_token_ids", ())))
                ),
            )
        except KeyError as error:
            raise ValueError(f"array {error.args[0]} is missing") from error


def _narrowed(experts: NDArray[Any]) -> NDArray[Any]:
    """Use the smallest signed type, since routes are most of a batch: one byte each for up to 128 experts."""
    lowest, highest = int(experts.min(initial=0)), int(experts.max(initial=0))
    return experts.astype(np.min_scalar_type(min(lowest, -1 - highest)), copy=False)


def pack_arrays(arrays: Sequence[NDArray[np.float32]]) -> bytes:
    """A list of float32 arrays as bytes; `unpack_arrays` gives it back."""
    out = io.BytesIO()
    np.savez(out, flat=_joined(arrays, np.float32), offsets=np.cumsum([0, *map(len, arrays)], dtype=np.int64))
    return out.getvalue()


def unpack_arrays(data: bytes) -> list[NDArray[np.float32]]:
    """The list that `pack_arrays` took."""
    with np.load(io.BytesIO(data), allow_pickle=False) as npz:
        offsets, flat = npz["offsets"], npz["flat"]
    return [flat[start:end] for start, end in pairwise(offsets)]


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """Padded arrays of [trajectories, length]. `mask`, `weights`, `old_logprobs` stand at the token they speak of."""

    tokens: NDArray[np.int64]
    mask: NDArray[np.bool_]
    advantages: NDArray[np.float32]
    weights: NDArray[np.float32]
    rollout_logprobs: NDArray[np.float32]
    rows: tuple[int, ...] = field(default=())
    """Positions in the list of samples; -1 for padding, which weighs nothing."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """What all ranks train on in a step, before it is split among them."""

    samples: tuple[Sample, ...]
    advantages: NDArray[np.float64]
    weights: NDArray[np.float64]
    """Of each of a sample's generated tokens."""
    num_zero_variance_groups: int
    mean_reward: float
    divisor: int = 0
    """What the weights were divided by, if that counts more than these samples."""
    cuts: tuple[int, ...] = ()
    """The first group id of each mini-batch but the first, if those are fixed by the whole batch."""

    @property
    def num_trajectories(self) -> int:
        """The number of trajectories that the samples belong to."""
        return int(begins_trajectory(self.samples).sum())


def begins_trajectory(samples: Sequence[Sample]) -> NDArray[np.bool_]:
    """Mark the first sample of each trajectory. That can be a fork, if the sequences before it were left out."""
    return np.array(
        [
            not (i and sample.is_fork and sample.trajectory_id == samples[i - 1].trajectory_id)
            for i, sample in enumerate(samples)
        ],
        np.bool_,
    )


def plan_step(
    batch: TrainBatch,
    *,
    normalize_std: bool,
    aggregation: str,
    max_length_tokens: int,
    advantage: str = "grpo",
) -> StepPlan:
    """Advantages and token weights; trajectories that the estimator skips, or without a token of the policy,
    are left out. aggregation: `sequence_mean` (each trajectory weighs the same) or `token_mean` (each token does).
    Raises UserError where a trajectory is longer than `max_length_tokens`.
    """
    for sample in batch.samples:
        if len(sample.tokens) > max_length_tokens:
            raise UserError(
                f"trajectory {sample.trajectory_id} has {len(sample.tokens)} tokens, the trainer takes "
                f"{max_length_tokens}; raise executor.trainer.max_seq_length_tokens or limit the rollout"
            )
    firsts = begins_trajectory(batch.samples)
    rewards = np.array([s.reward for s in batch.samples], np.float64)[firsts]
    groups = np.array([s.group_id for s in batch.samples], np.int64)[firsts]
    owners = np.cumsum(firsts) - 1
    lengths = np.array([s.num_loss_tokens for s in batch.samples], np.int64)
    generated = np.bincount(owners, lengths).astype(np.int64)
    advantages, skipped, num_empty = estimate(advantage, rewards, groups, generated, normalize_std)
    kept = np.flatnonzero(~skipped[owners] & (lengths > 0))
    owners, lengths = owners[kept], lengths[kept]
    if aggregation == "token_mean":
        weights = np.full(len(kept), 1.0 / max(1, lengths.sum()))
    else:
        totals = np.bincount(owners, lengths)
        weights = 1.0 / (totals[owners] * max(1, np.count_nonzero(totals)))
    return StepPlan(
        samples=tuple(batch.samples[i] for i in kept),
        advantages=advantages[owners],
        weights=weights,
        num_zero_variance_groups=num_empty,
        mean_reward=float(rewards.mean()) if len(rewards) else 0.0,
    )


def mini_batches(plan: StepPlan, count: int) -> list[StepPlan]:
    """At most `count` parts of whole groups, one for each optimizer step. The token weights of each sum to 1."""
    groups = np.array([sample.group_id for sample in plan.samples], np.int64)
    names = np.unique(groups)
    if min(count, len(names)) <= 1:
        return [plan] if plan.samples else []
    lengths = np.array([sample.num_loss_tokens for sample in plan.samples])
    parts = []
    for part in np.array_split(names, min(count, len(names))):
        rows = np.flatnonzero(np.isin(groups, part))
        weights = plan.weights[rows] / (plan.weights[rows] @ lengths[rows])
        samples = tuple(plan.samples[row] for row in rows)
        parts.append(replace(plan, samples=samples, advantages=plan.advantages[rows], weights=weights))
    return parts


class Streamed:
    """What a trainer has accumulated towards its next step.

    A piece's token weights still lack their divisor, the number of trajectories or tokens in the whole batch.
    Advantages need no more than a group, so dividing the gradients later gives exactly the whole batch's.
    """

    def __init__(self) -> None:
        self._groups: dict[int, list[tuple[int, float]]] = {}
        self._softmax = RAW
        self.busy_s = 0.0

    def __bool__(self) -> bool:
        return bool(self._groups)

    def add(self, piece: TrainBatch) -> bool:
        """Note a piece. False, and nothing is noted, if it repeats a group or has another softmax."""
        groups = _members(piece)
        if self and (piece.softmax != self._softmax or not groups.keys().isdisjoint(self._groups)):
            return False
        self._groups |= groups
        self._softmax = piece.softmax
        return True

    def is_part_of(self, batch: TrainBatch) -> bool:
        """Whether the batch has every accumulated group, with the same members and rewards."""
        groups = _members(batch)
        same = all(groups.get(group_id) == members for group_id, members in self._groups.items())
        return bool(self) and same and batch.softmax == self._softmax

    def rest_of(self, plan: StepPlan) -> StepPlan:
        """The part of the whole batch's plan that is not accumulated."""
        rows = [i for i, sample in enumerate(plan.samples) if sample.group_id not in self._groups]
        samples = tuple(plan.samples[i] for i in rows)
        return replace(plan, samples=samples, advantages=plan.advantages[rows], weights=plan.weights[rows])


def _members(batch: TrainBatch) -> dict[int, list[tuple[int, float]]]:
    groups: dict[int, list[tuple[int, float]]] = {}
    for sample in sorted(batch.samples, key=lambda sample: sample.trajectory_id):
        groups.setdefault(sample.group_id, []).append((sample.trajectory_id, sample.reward))
    return groups


def divisor_of(plan: StepPlan, aggregation: str) -> int:
    """What the plan's token weights were divided by: its trained tokens, or its trajectories."""
    return plan.divisor or (
        sum(s.num_loss_tokens for s in plan.samples) if aggregation == "token_mean" else plan.num_trajectories
    )


def split(
    samples: Sequence[Sample],
    *,
    dp_size: int,
    dp_rank: int,
    micro_batch_size: int,
    same_length: bool,
    advantages: NDArray[np.float64] | None = None,
    weights: NDArray[np.float64] | None = None,
) -> list[MicroBatch]:
    """This data-parallel rank's micro-batches: of similar lengths, dealt out so that all ranks have like work.

    Where the samples do not fill all ranks, copies of weight 0 do. same_length: pad all to one length, as pipeline
    stages need; otherwise each micro-batch to its own longest.
    """
    order = sorted(range(len(samples)), key=lambda i: (-len(samples[i].tokens), i))
    order += [-1] * (-len(order) % (dp_size * micro_batch_size))
    cuts = [order[i : i + micro_batch_size] for i in range(0, len(order), micro_batch_size)]
    longest = max((len(s.tokens) for s in samples), default=0)
    return [
        _pad(samples, rows, longest if same_length else 0, advantages, weights)
        for rows in cuts[dp_rank::dp_size]
    ]


def _pad(
    samples: Sequence[Sample],
    rows: list[int],
    length: int,
    advantages: NDArray[np.float64] | None,
    weights: NDArray[np.float64] | None,
) -> MicroBatch:
    # The shortest sample stands in for padding: real tokens, so that nothing divides by zero, but weight 0.
    stand_in = min(range(len(samples)), key=lambda i: len(samples[i].tokens))
    chosen = [samples[i if i >= 0 else stand_in] for i in rows]
    length = length or max(len(s.tokens) for s in chosen)
    shape = (len(rows), length)
    tokens, mask = np.zeros(shape, np.int64), np.zeros(shape, np.bool_)
    values: dict[str, Any] = {
        n: np.zeros(shape, np.float32) for n in ("advantages", "weights", "rollout_logprobs")
    }
    for line, (row, sample) in enumerate(zip(rows, chosen, strict=True)):
        n = len(sample.tokens)
        tokens[line, :n] = sample.tokens
        mask[line, :n] = sample.loss_mask
        values["rollout_logprobs"][line, :n] = sample.rollout_logprobs
        if row >= 0 and advantages is not None and weights is not None:
            values["advantages"][line, :n] = advantages[row]
            values["weights"][line, :n] = np.where(sample.loss_mask, weights[row], 0.0)
    return MicroBatch(tokens, mask, rows=tuple(rows), **values)


def _joined(arrays: Sequence[NDArray[Any]], dtype: Any) -> NDArray[Any]:
    return np.concatenate([np.empty(0, dtype), *arrays]).astype(dtype, copy=False)


@dataclass(frozen=True, slots=True)
class StepResult:
    """Figures of one train step; means over generated tokens unless said otherwise.

    With several mini-batches, loss, grad_norm and kl are their means.
    version: of the weights that it made. loss: as minimised. grad_norm: before clipping. kl: of policy and reference,
    0 without one. mean_reward: of all trajectories handed in. num_trajectories, num_tokens: trained on, without
    those of groups whose rewards are all equal; tokens are generated ones. clip_fraction: tokens whose ratio was
    clipped. logprob_diff_*: |trainer - engine| of the sampled tokens' log-probs. entropy: nats. train_s: seconds.
    lr: the learning rate of this step. updated: whether it changed a weight (not at lr 0 or without any signal).
    offload_s: the part of train_s in which a colocated trainer restored and freed its gradients and reference model.
    peak_memory_gib: the most that tensors of rank 0 have taken on its GPU since it started; 0 on a CPU.
    num_streamed: trajectories whose gradients were accumulated before the step; train_s includes that time.
    num_joiners: lent replicas that trained to the step's end. num_repeated_passes: because one was lost in them.
    replayed_fraction: of the input tokens, prompts included, those that used the engine's experts in every layer.
    num_unusable_logprobs: trained tokens whose engine log-prob was NaN, infinite or vLLM's -9999. Their importance
    weight is 1, and logprob_diff_* leave them out.
    effective_sample_size: (sum w)^2 / (n sum w^2) of the n tokens' importance weights before any cap, which is 1 for
    on-policy samples. capped_fraction: tokens whose weight `importance_cap` lowered.
    """

    version: int
    loss: float
    grad_norm: float
    kl: float
    mean_reward: float
    num_trajectories: int
    num_tokens: int
    num_zero_variance_groups: int
    train_s: float
    clip_fraction: float
    logprob_diff_mean: float
    logprob_diff_max: float
    entropy: float
    lr: float = 0.0
    updated: bool = True
    offload_s: float = 0.0
    peak_memory_gib: float = 0.0
    num_joiners: int = 0
    num_repeated_passes: int = 0
    num_streamed: int = 0
    replayed_fraction: float = 0.0
    num_unusable_logprobs: int = 0
    effective_sample_size: float = 0.0
    capped_fraction: float = 0.0
