"""Watches rollouts for drops, constant rewards, copied samples and a log-prob gap to the trainer.

Two causes of a log-prob gap are harmless, and are measured in a run's first steps. Rounding adds a constant gap,
and stale weights add a gap that scales with staleness and learning rate. If the engines compute a different model,
the gap is large from the start or grows with training.

Samples count as copied if they are identical more often than their probabilities explain. The chance that an
independent sample repeats an earlier sample of its group is the sum of those samples' engine-reported
probabilities. A Chernoff bound compares the observed and expected numbers of repeats.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from executor.tasks.episodes import Episode
from executor.tasks.outcomes import Penalized
from executor.tasks.rewards.weighted_rewards import WeightedRewards
from libra.core import events as ev
from libra.core.actions import DropTrajectory, Step
from libra.core.errors import UserError
from libra.core.ids import DropReason
from libra.record.learning import limits_warning

_ROUNDING: Final = {"float32": (1e-3, 1e-3), "bfloat16": (0.01, 0.1), "fp8": (0.05, 0.3)}
"""The lower and upper bounds on the mean log-prob gap attributed to rounding, by dtype. Within these bounds,
the threshold depends on the first step's gap. A gap below the lower bound is always attributed to rounding.
"""
_MARGIN: Final = 3.0
_MAX_WRONG_STEPS: Final = 3
_CALIBRATION_STALENESS: Final = 3.0
"""The length of the calibration period. A run's first steps measure how much staleness adds to the log-prob
gap, until their mean staleness values sum to this.
"""

_ENOUGH_GROUPS: Final = 16

_PREFIX_TOKENS: Final = 32
"""The prefix length to compare. Samples from the same random stream later diverge through rounding."""
_SLACK: Final = 2.0
"""A safety factor on the expected repeats, because probabilities vary with rounding and weight version."""
_FALSE_ALARM: Final = 1e-9
_MIN_COPIES: Final = 3

_FAILURES: Final = (DropReason.ENVIRONMENT_FAILED, DropReason.START_FAILED)


class GapWatch:
    """A detector of log-prob gaps between engines and trainer that rounding and staleness do not explain.

    After a first warning, it warns whenever the gap doubles. `dtype` is the less precise of the trainer's and
    engines' dtypes.

    Attributes:
        error: Why the run must end, once several on-policy steps in a row had a larger gap than rounding can cause.
            The engines are then not sampling from the trainer's weights.
    """

    def __init__(self, dtype: str, *, lora: bool, experts: bool) -> None:
        self._dtype, self._lora, self._experts = dtype, lora, experts
        self._first: tuple[float, float] | None = None  # The gap and the entropy of the first step.
        self._staleness = self._lag = self._added = 0.0  # Sums over the staleness calibration steps.
        self._highest_lr = self._warned = 0.0
        self._num_wrong_steps = 0
        self.error: UserError | None = None

    def warning(self, version: int, staleness: float, figures: Mapping[str, Any]) -> str:
        """Process a train step's metrics, and return a warning if its log-prob gap is too large, or ""."""
        gap, entropy = figures.get("logprob_diff_mean", math.nan), figures.get("entropy", 0.0)
        if not figures.get("num_tokens") or math.isnan(gap + staleness):
            return ""
        lag = staleness * (self._highest_lr or figures["lr"])
        self._highest_lr = max(self._highest_lr, figures["lr"])
        first_gap, first_entropy = self._first = self._first or (gap, entropy)
        least, most = _ROUNDING[self._dtype]
        # Rounding has a larger effect at higher entropy.
        rounding = _MARGIN * first_gap * max(1.0, entropy / (first_entropy or math.inf))
        if lag and self._staleness < _CALIBRATION_STALENESS:
            self._staleness, self._lag = self._staleness + staleness, self._lag + lag
            self._added += max(0.0, gap - first_gap)
        explained = min(most, max(least, rounding)) + _MARGIN * self._added * lag / (self._lag or math.inf)
        self._num_wrong_steps = (
            self._num_wrong_steps + 1 if not staleness and gap > max(most, explained) else 0
        )
        if self._num_wrong_steps >= _MAX_WRONG_STEPS:
            self.error = UserError(
                f"in {_MAX_WRONG_STEPS} steps in a row without staleness, the engines' and the trainer's log-probs "
                f"differed, last by {gap:.2g} on average, where {self._dtype} explains at most {most:g}. Likely "
                f"causes: {'; '.join(self._causes(gap > first_gap, False))}. Fix that, then the same command resumes"
            )
        if gap <= max(explained, 2 * self._warned):
            return ""
        self._warned = gap
        return (
            f"warning: step {version}: the engines' and the trainer's log-probs differ by {gap:.2g} on average, but "
            f"{self._dtype} and a staleness of {staleness:.2g} explain only {explained:.2g}. Likely causes: "
            f"{'; '.join(self._causes(gap > first_gap, staleness > 0))}"
        )

    def _causes(self, has_grown: bool, is_stale: bool) -> list[str]:
        synced = "applies only a part of the adapter" if self._lora else "keeps some old weights in a sync"
        causes = {
            f"vLLM {synced} (executor.weight_sync.verify_after_sync tests that)": has_grown,
            "updates have become larger (lower the learning rate or max_head_offpolicyness)": is_stale,
            "the two choose other experts": self._experts and self._dtype != "float32",
            "FP8 is too coarse for this model (leave it out, and resume)": self._dtype == "fp8",
            "they treat long sequences differently (lower max_model_len)": True,
            "executor.engines.extra_args quantise the engines or change their sampling": True,
        }
        return [cause for cause, applies in causes.items() if applies]


class ConstantRewards:
    """A detector of reward functions that never vary within a group. Each is reported at most once."""

    def __init__(self, rewards: WeightedRewards | None) -> None:
        self._watched = rewards.weighted if rewards else []
        self._is_single = bool(rewards and rewards.is_single)
        self._num_groups: Counter[str] = Counter()

    def warnings(self, episodes: Sequence[Episode], *, is_last: bool) -> list[str]:
        """Process a train step's episodes, and return a warning for each reward that never varies in a group.

        Args:
            is_last: Whether this is the last step. If so, warn without waiting for more groups.
        """
        lines: list[str] = []
        for label in list(self._watched):
            groups: dict[int, list[float]] = {}
            for each in episodes:
                if (score := each.reward if self._is_single else each.scores.parts.get(label)) is not None:
                    groups.setdefault(each.group_id, []).append(score)
            self._num_groups[label] += sum(len(scores) > 1 for scores in groups.values())
            if any(len(set(scores)) > 1 for scores in groups.values()):
                self._watched.remove(label)
            elif self._num_groups[label] >= (1 if is_last else _ENOUGH_GROUPS):
                self._watched.remove(label)
                lines.append(
                    f"warning: the reward {label} has not varied within any of {self._num_groups[label]} groups, so "
                    "it has taught nothing yet; read samples/ to see why"
                )
        return lines


class CopiedSamples:
    """A detector of GRPO groups whose samples start identically more often than chance.

    Only the first turns of trained samples are compared.
    """

    def __init__(self, *, is_watching: bool = True) -> None:
        self._is_watching = is_watching
        self._num_copies, self._expected = 0, 0.0

    def error(self, episodes: Sequence[Episode]) -> UserError | None:
        """Count the duplicates in a train step's episodes, and return an error if there are too many."""
        if not self._is_watching:
            return None
        groups: dict[tuple[int, int], dict[tuple[int, ...], float]] = {}
        for episode in sorted(episodes, key=lambda each: each.sample_index):
            if not episode.turns:
                continue
            first = episode.turns[0]
            sequence, start, end = first.sequence, first.start, min(first.end, first.start + _PREFIX_TOKENS)
            earlier = groups.setdefault((episode.group_id, hash(tuple(sequence.tokens[:start]))), {})
            output, logprob = tuple(sequence.tokens[start:end]), sum(sequence.logprobs[start:end])
            self._expected += min(1.0, sum(earlier.values()))
            self._num_copies += output in earlier
            earlier.setdefault(output, math.exp(min(0.0, logprob)) if math.isfinite(logprob) else 1.0)
        if not self._is_too_many():
            return None
        return UserError(
            f"{self._num_copies} samples began as copies of others in their group, where their "
            f"probabilities allow about {self._expected:.1f}; the engines may share a random stream, so set "
            "executor.sampling.seeded: true, or start each external engine with another seed; the same "
            "command then resumes"
        )

    def _is_too_many(self) -> bool:
        count, mean = self._num_copies, max(_SLACK * self._expected, 1e-300)
        if count < _MIN_COPIES or count <= mean:
            return False
        return count * math.log(count / mean) - count + mean > -math.log(_FALSE_ALARM)


class RolloutTally:
    """Counters of dropped trajectories, episodes cut short by a limit, and rewards before filtering.

    Args:
        warn: Receives warnings. Failed episodes are reported at the 1st, 2nd, 4th occurrence and so on.

    Attributes:
        drops: The trajectories dropped in this attempt, by reason.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._limits: Counter[str] = Counter()
        self._logged_limits: Counter[str] = Counter()
        self._endings: Counter[str] = Counter()
        self._num_faults = 0
        self.drops: Counter[str] = Counter()
        self._logged: Counter[str] = Counter()
        self._reward_sum = 0.0
        self._num_rewards = self._num_too_long = 0

    def on_step(self, step: Step) -> None:
        """Count the finished trajectories, rewards and drops in a controller step."""
        event = step.event
        if isinstance(event, ev.TrajectoryFinished):
            self._endings[event.ending] += 1
        awaits = isinstance(event, ev.TrajectoryFinished) and event.awaits_reward
        if isinstance(event, ev.TrajectoryFinished | ev.TrajectoryScored) and not (event.error or awaits):
            self._reward_sum += event.reward
            self._num_rewards += 1
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason is not DropReason.SKIPPED:
                reason = action.drop_reason
                count = self.drops[reason.value] = self.drops[reason.value] + 1
                if reason in _FAILURES and count.bit_count() == 1:
                    self._warn(
                        f"warning: an episode failed and was dropped ({count} so far): {action.reason}"
                    )

    def on_penalty(self, outcome: Penalized) -> None:
        """Count a penalized episode, and warn unless it hit a limit, such as on tokens."""
        self._limits[outcome.limit or outcome.ending] += 1
        self._num_faults += not outcome.limit
        if not outcome.limit and self._num_faults.bit_count() == 1:
            self._warn(
                f"warning: an answer made its episode fail, and was scored {outcome.reward:g} "
                f"({self._num_faults} so far): {outcome.message}"
            )

    def on_too_long(self, num_trajectories: int) -> None:
        """Count the trajectories of a prompt that was skipped as too long."""
        self.drops[DropReason.PROMPT_TOO_LONG.value] += num_trajectories
        self._num_too_long += 1
        if self._num_too_long.bit_count() == 1:
            self._warn(
                f"warning: a prompt was skipped as too long for max_model_len ({self._num_too_long} so far)"
            )

    def take(self) -> dict[str, Any]:
        """Return the drops, limit hits and mean reward since the previous call, for `steps.jsonl`."""
        fields = {
            "dropped": dict(self.drops - self._logged),
            "limits": dict(self._limits - self._logged_limits),
            "rollout_reward_mean": self._reward_sum / self._num_rewards if self._num_rewards else None,
        }
        self._logged, self._logged_limits = self.drops.copy(), self._limits.copy()
        self._reward_sum, self._num_rewards = 0.0, 0
        return fields

    def summary(self) -> list[str]:
        """Return summary lines on drops, penalties, and frequently hit limits."""
        lines = [
            f"trajectories {what} in this attempt: "
            + ", ".join(f"{count:,} {reason}" for reason, count in counts.most_common())
            for what, counts in (("dropped", self.drops), ("scored for a limit or a failure", self._limits))
            if counts
        ]
        at_limits = limits_warning(self._endings)
        return [*lines, f"in this attempt, {at_limits}"] if at_limits else lines
