"""Online prediction of a trajectory's remaining output length, from finished trajectories and those in flight."""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from libra.core import events as ev
from libra.core.ids import PromptId, ToolStatus, TrajectoryId
from libra.core.views import ClusterView
from libra.policies.prediction.features import (
    BANDS,
    FAILURES_WEIGHT,
    FAR,
    LEAST_REMAINING,
    LOG_TURNS,
    MAX_TURNS,
    RATE_WEIGHT,
    SAMPLE_WEIGHT,
    TURNS_COLUMN,
    PromptStatistics,
    prompt_feature,
    so_far_feature,
)
from libra.policies.prediction.history import (
    ANY,
    CausalState,
    CompletedTrajectory,
    SignalConfig,
    Signals,
    ToolReturn,
)
from libra.policies.prediction.remaining_length import RemainingLength, Shape
from libra.policies.prediction.window import Estimates, Fit, Prior, Sample, known_class, no_estimates


@dataclass(frozen=True, slots=True)
class PredictorConfig:
    """The features and memory limits of the remaining-length predictor.

    The flags `prompt_id`, `turn`, `progress` (tokens so far), `tool`, `outcome` and `payload` each enable an
    input.

    Attributes:
        prior_median_tokens: The median of the log-normal prior, near the middle of the presets' total
            lengths.
        prior_sigma: The sigma of that prior.
        window: The number of recent trajectories used to fit the means, weights and spread.
        horizon_samples: The number of a prompt's samples after which data older than the window decays to
            1/e.
        max_prompts: The number of prompts stored, at least `window`.
    """

    prompt_id: bool = True
    turn: bool = True
    progress: bool = True
    tool: bool = True
    outcome: bool = True
    payload: bool = True
    prior_median_tokens: float = 1500
    prior_sigma: float = 1.2
    window: int = 512
    horizon_samples: float = 32
    max_prompts: int = 8192

    def __post_init__(self) -> None:
        for name in ("prior_median_tokens", "prior_sigma", "window", "horizon_samples"):
            if not 0 < getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be above 0, got {getattr(self, name)}")
        if self.max_prompts < self.window:
            raise ValueError(f"max_prompts must be at least window, got {self.max_prompts} < {self.window}")


MAX_TOOLS: Final = 128
"""The maximum number of distinct tool names. It exceeds any known harness, and bounds memory if a model
invents names.
"""
_SUCCESS: Final = ToolStatus.SUCCESS
_SHIFT_WEIGHT: Final = 20.0
"""The weight of the existing mean length, in trajectories, against the progress of those in flight."""
_FIT_EVERY: Final = 256
"""The maximum number of finished trajectories between refits. Early on, the model is refitted whenever the
data doubles.
"""


class ReturnSums:
    """A cache of one trajectory's tokens-per-turn and tool failure statistics, for length prediction.

    It saves repeated predictions from reprocessing earlier tool results. Always use an instance with the same
    trajectory's growing list of results.
    """

    __slots__ = ("before", "estimates", "excess", "num", "precision", "weighted")

    def __init__(self) -> None:
        self.estimates: Estimates | None = None  # The fit that the sums were computed with.
        self.num = 0


class _OfPrompt(NamedTuple):
    """The adjustments to a length prediction that come from the `num` finished samples of the same prompt."""

    num: float
    corrections: tuple[float, ...]
    shape: Shape
    siblings: Sequence[tuple[float, float]]
    sibling_weight: float


class RemainingLengthPredictor:
    """Predicts a trajectory's remaining output length, learning online from finished trajectories.

    The prediction starts from the mean log remaining length at the current turn, or from a prior if there is
    no data. A regression (`libra.policies.prediction.window`) then adds corrections for:

    - The trajectory's progress: its tokens so far, last tool result, tokens per turn and failed tool calls.
      The last two are relative to the norm for its tools.
    - The total lengths and turn counts of the prompt's finished samples.
    - The remaining lengths of those samples at the same turn, and at the same token count.

    Corrections with little data are shrunk towards 0. Their weights are learned, separately for early and
    late turns. The predicted distribution mixes the regression's errors with the remaining lengths of the
    prompt's other samples (`libra.policies.prediction.window`). In fitting, a trajectory is left out of its own
    prompt's statistics, because a prediction also sees only the other samples.

    The model is fitted to the last `window` trajectories. A prompt's older samples decay over
    `horizon_samples`, and are stored relative to the overall mean so that they follow drift. The same
    trajectories in the same order give the same predictions, and no query affects a later one. `max_prompts`,
    `window`, `MAX_TURNS`, `MAX_TOTALS` and `MAX_TOOLS` bound the memory.
    """

    __slots__ = (
        "_answer",
        "_config",
        "_estimates",
        "_num_until_fit",
        "_outcome",
        "_prior",
        "_question",
        "_signals",
        "_states",
        "_statistics",
        "_tools",
        "_window",
    )  # fmt: skip

    def __init__(self, config: PredictorConfig | None = None, signals: SignalConfig | None = None) -> None:
        """Create an untrained predictor.

        Args:
            signals: The size thresholds for tool results. A feature disabled here stays disabled, whatever
                `config` says.
        """
        config, signals = config or PredictorConfig(), signals or SignalConfig()
        self._config = config
        self._signals = Signals(
            replace(
                signals,
                tool=signals.tool and config.tool,
                outcome=signals.outcome and config.outcome,
                payload=signals.payload and config.payload,
            )
        )
        self._outcome = signals.outcome and config.outcome
        self._tools: dict[str, int] = {ANY: 0}
        self._states: dict[CausalState, int] = {}
        self._statistics = PromptStatistics(config.max_prompts, math.exp(-1 / config.horizon_samples))
        self._window: deque[Sample] = deque()
        self._num_until_fit = 1
        self._prior = Prior(math.log(config.prior_median_tokens), config.prior_sigma)
        self._estimates = no_estimates(self._prior)
        # The arguments of the cached `_prompt_adjustment` result, or None if it is invalid. A metrics poll queries
        # siblings consecutively.
        self._question: tuple[PromptId, int, int] | None = None

    @property
    def num_prompts(self) -> int:
        """The number of prompts with stored statistics."""
        return len(self._statistics)

    def shift(self, excess: float, num: int) -> float:
        """Return the amount to add to all predicted log lengths because unfinished trajectories are running long.

        Args:
            excess: The summed rise in the expected log lengths of the `num` trajectories in flight, given
                their progress.
        """
        return excess / (len(self._window) + num + _SHIFT_WEIGHT)

    def remaining(
        self,
        prompt_id: PromptId,
        prompt_tokens: int,
        output_tokens: int,
        returns: Sequence[ToolReturn],
        shift: float = 0.0,
        group_excess: float = 0.0,
        group_num: int = 0,
        own_sums: ReturnSums | None = None,
    ) -> RemainingLength:
        """Predict the distribution of the remaining output tokens of a trajectory in flight.

        Args:
            output_tokens: The tokens generated so far.
            returns: The tool results so far, oldest first.
            shift: An amount to add to the predicted log length, from the `shift` method.
            group_num: The number of the prompt's other samples in flight.
            group_excess: The summed rise in those samples' expected log lengths, given their progress.
            own_sums: A cache of sums over `returns`, which the caller keeps between queries.
        """
        estimates, config = self._estimates, self._config
        turn = min(len(returns), MAX_TURNS - 1) if config.turn else 0
        mean = estimates.mean_list[turn]
        c = estimates.coefficients[BANDS[turn]]
        place = mean + shift + c[0] + c[2] * LOG_TURNS[turn] + c[3] * prompt_feature(prompt_tokens)
        if returns:
            state = self._states.get(self._state(returns[-1]), -1)
            if 0 <= state < len(estimates.effects):
                place += c[4] * estimates.effects[state]
        rate, failures = self._tool_result_features(returns, own_sums) if returns else (0.0, 0.0)
        place += c[14] * failures
        if config.progress:
            so_far = so_far_feature(output_tokens)
            place += c[1] * so_far + c[5] * rate
            place += c[6] * so_far * so_far + c[7] * rate * rate + c[8] * so_far * rate
        question = prompt_id, turn, output_tokens if config.progress else 0
        if question != self._question:
            self._question, self._answer = question, self._prompt_adjustment(*question)
        num, corrections, shape, siblings, weight = self._answer
        if group_excess and config.prompt_id:
            # Each of these features would move by this much if the samples in flight finished as expected.
            place += (c[9] + c[11] + c[12]) * group_excess / (group_num + SAMPLE_WEIGHT + num)
        for correction in corrections:
            place += correction
        return RemainingLength(place, shape, siblings, weight)

    def _prompt_adjustment(self, prompt_id: PromptId, turn: int, so_far: int) -> _OfPrompt:
        estimates = self._estimates
        shapes, sibling_weights = estimates.spread
        slot = self._statistics.slot(prompt_id)
        if slot is None:
            return _OfPrompt(0.0, (), shapes[BANDS[turn]][0], (), 0.0)
        mean, c = estimates.mean_list[turn], estimates.coefficients[BANDS[turn]]
        sums, counts = self._statistics.sums, self._statistics.counts
        num = counts.item(slot, TURNS_COLUMN)
        at_turn, num_turn = sums.item(slot, turn), counts.item(slot, turn)
        longer, over, siblings = self._sibling_total_features(slot, so_far, mean)
        corrections = (
            c[9] * sums.item(slot, 0) / (counts.item(slot, 0) + SAMPLE_WEIGHT),
            c[10] * sums.item(slot, TURNS_COLUMN) / (num + SAMPLE_WEIGHT),
            c[11] * at_turn / (num_turn + SAMPLE_WEIGHT),
            c[12] * longer + c[13] * over,
        )
        if num_turn > 0:
            siblings.append((math.exp(mean + at_turn / num_turn), min(num_turn, num)))
        known = known_class(num)
        return _OfPrompt(num, corrections, shapes[BANDS[turn]][known], siblings, sibling_weights[known])

    def learn(self, done: CompletedTrajectory) -> None:
        """Learn from a finished trajectory, and refit the model if a refit is due."""
        self._add_to_window(done)
        self._num_until_fit -= 1
        if not self._num_until_fit:
            self.fit()

    def learn_all(self, evidence: Iterable[CompletedTrajectory]) -> None:
        """Learn from past trajectories in bulk, oldest first.

        To save work, this refits only once per half window and at the end.
        """
        until_fit = half = max(1, self._config.window // 2)
        for done in evidence:
            self._add_to_window(done)
            until_fit -= 1
            if not until_fit:
                self.fit()
                until_fit = half
        self.fit()

    def fit(self) -> None:
        """Refit the model to the trajectories learned so far. `learn` calls this periodically."""
        if not self._window:
            return
        self._question = None
        self._num_until_fit = min(_FIT_EVERY, len(self._window))
        self._estimates = Fit(
            self._window,
            self._statistics,
            self._prior,
            progress=self._config.progress,
            num_states=len(self._states),
            num_tools=len(self._tools),
        ).estimates()

    def _add_to_window(self, done: CompletedTrajectory) -> None:
        self._question = None
        sample = self._sample(done)
        if self._config.prompt_id:
            sample.slot, sample.place = self._statistics.add(
                done.prompt_id, sample.columns, sample.distances, sample.share
            )
        self._window.append(sample)
        if len(self._window) > self._config.window:
            old = self._window.popleft()
            if old.slot >= 0:
                self._statistics.settle(old.slot, old.columns, old.distances)

    def _sample(self, done: CompletedTrajectory) -> Sample:
        returns = done.returns[: MAX_TURNS - 1]
        num = len(returns)
        sample = Sample()
        sample.so_far = so_far = np.zeros(num + 1)
        so_far[1:] = [returned.output_tokens for returned in returns]
        sample.tool, sample.state = [], [-1]
        sample.failed = [returned.status is not _SUCCESS and self._outcome for returned in returns]
        for returned in returns:
            if returned.tool not in self._tools and len(self._tools) < MAX_TOOLS:
                self._tools[returned.tool] = len(self._tools)
            sample.tool.append(self._tools.get(returned.tool, 0) if self._config.tool else 0)
            sample.state.append(self._states.setdefault(self._state(returned), len(self._states)))
        sample.total = float(done.output_tokens)
        sample.log_remaining = np.log(np.maximum(done.output_tokens - so_far, 1.0))
        sample.log_tokens = np.log(np.maximum(so_far[1:] - so_far[:-1], 1.0))
        sample.log_prompt = prompt_feature(done.prompt_tokens)
        sample.log_turns = math.log1p(len(done.returns))
        sample.columns = np.arange(num + 2) if self._config.turn else np.zeros(num + 2, dtype=np.int64)
        sample.columns[-1] = TURNS_COLUMN
        sample.distances = distances = np.empty(num + 2)
        distances[:-1], distances[-1] = sample.log_remaining, sample.log_turns
        distances -= self._estimates.means[sample.columns]
        sample.share = sample.total * math.exp(-self._estimates.mean_list[0])
        sample.slot = sample.place = -1
        return sample

    def _state(self, returned: ToolReturn) -> CausalState:
        tool = returned.tool if returned.tool in self._tools else ANY
        return self._signals.state(tool, returned.status, returned.payload_tokens)

    def _tool_result_features(
        self, returns: Sequence[ToolReturn], sums: ReturnSums | None
    ) -> tuple[float, float]:
        """Return the features for tokens per turn and for failed calls, each relative to the norm for the tools."""
        estimates = self._estimates
        tools, codes = estimates.tools, self._tools
        if not tools:
            return 0.0, 0.0
        sums = sums or ReturnSums()
        if sums.estimates is not estimates:
            sums.estimates, sums.num = estimates, 0
            sums.precision, sums.weighted, sums.before, sums.excess = RATE_WEIGHT, 0.0, 0, 0.0
        precision, weighted, before, excess = sums.precision, sums.weighted, sums.before, sums.excess
        by_tool = self._config.tool
        num_tools, log = len(tools), math.log
        for tool, status, _, output_tokens in returns[sums.num : MAX_TURNS - 1]:
            code = codes.get(tool, 0) if by_tool else 0
            mean, weight, failing = tools[code if code < num_tools else 0]
            precision += weight
            own = output_tokens - before
            weighted += weight * ((log(own) if own > 1 else 0.0) - mean)
            before = output_tokens
            excess -= failing
            if status is not _SUCCESS:
                excess += 1.0
        sums.precision, sums.weighted, sums.before, sums.excess = precision, weighted, before, excess
        sums.num = num = min(len(returns), MAX_TURNS - 1)
        failures = excess / (1.0 + num / FAILURES_WEIGHT) if self._outcome else 0.0
        return min(max(weighted / precision, -FAR), FAR), failures

    def _sibling_total_features(
        self, slot: int, so_far: int, mean: float
    ) -> tuple[float, float, list[tuple[float, float]]]:
        """Compare the tokens generated so far with the total lengths of the prompt's finished samples.

        Returns:
            The feature for how much further the longer samples ran (`LONGER`), the feature for the fraction
                that had already ended (`OVER`), and a (remaining tokens, weight 1) pair for each longer
                sample.
        """
        typical = self._estimates.mean_list[0]
        token = math.exp(-typical)  # One token, as a fraction of the typical total.
        share_so_far = so_far * token
        shares = [share for share in self._statistics.totals[slot].tolist() if share]
        least = share_so_far + LEAST_REMAINING * token
        rests = [share - share_so_far for share in shares if share > least]
        num, num_longer = len(shares), len(rests)
        logs = sum(map(math.log, rests)) + num_longer * (typical - mean)
        return (
            logs / (num_longer + SAMPLE_WEIGHT),
            (num - num_longer) / (num + SAMPLE_WEIGHT),
            [(remaining / token, 1.0) for remaining in rests],
        )


class _Group:
    """The number of one prompt's samples in flight, and how far in total they exceed their predicted log lengths.

    `first` caches the total length predicted for a new sample of the prompt, until one of the samples ends.
    """

    __slots__ = ("excess", "first", "num")

    def __init__(self) -> None:
        self.excess = 0.0
        self.num = 0
        self.first: RemainingLength | None = None


class _Progress:
    __slots__ = ("excess", "prompt_id", "sums")

    def __init__(self, prompt_id: PromptId) -> None:
        self.prompt_id = prompt_id
        self.excess = 0.0
        self.sums = ReturnSums()


class GroupProgress:
    """Adjusts remaining-length predictions using the progress of trajectories that have not finished.

    Short trajectories finish first, so finished samples alone underestimate lengths. A trajectory that has
    generated S tokens shows that its total T exceeds S. Compared with the prediction at its start, its
    expected log length rises by

        excess = E[log T | T > S] - E[log T]   >= 0

    The mean log length is raised by the average excess, where finished trajectories count as 0. This is one
    step of expectation maximization for censored data (Dempster, Laird and Rubin 1977). It is applied per
    prompt, and also over all prompts, which matters early in a run and after lengths drift.

    A trajectory's own progress is excluded from its per-prompt correction. Unlike in `RemainingLengthPredictor`, a
    query changes state: it records the trajectory's progress.
    """

    __slots__ = ("_excess", "_groups", "_known", "_predictor")

    def __init__(self, predictor: RemainingLengthPredictor) -> None:
        self._predictor = predictor
        # One record per live trajectory. Dropped ones are purged when a train step ends or a turn fails.
        self._known: dict[TrajectoryId, _Progress] = {}
        self._groups: dict[PromptId, _Group] = {}
        self._excess = 0.0  # The sum over all tracked trajectories.

    def __len__(self) -> int:
        return len(self._known)

    def remaining(
        self,
        trajectory_id: TrajectoryId,
        prompt_id: PromptId,
        prompt_tokens: int,
        output_tokens: int,
        returns: Sequence[ToolReturn],
        done_tokens: float = 0.0,
    ) -> RemainingLength:
        """Record a trajectory's progress, and predict its remaining length using all trajectories' progress.

        Args:
            output_tokens: The generated tokens from which the remaining length is counted.
            done_tokens: Any further tokens already generated. They count as progress, but are not subtracted
                from the prediction, which is not conditioned on them.
        """
        known = self._known.get(trajectory_id)
        if known is None:
            known = self._known[trajectory_id] = _Progress(prompt_id)
            if prompt_id not in self._groups:
                self._groups[prompt_id] = _Group()
            self._groups[prompt_id].num += 1
        group, predictor = self._groups[prompt_id], self._predictor
        tokens = output_tokens + done_tokens
        if tokens > 0:
            first = group.first
            if first is None:
                first = group.first = predictor.remaining(prompt_id, prompt_tokens, 0, ())
            # Include the global shift found so far, so that progress common to all trajectories is not a
            # surprise. The shift therefore settles somewhat below that of a full maximization.
            excess = first.excess(tokens, predictor.shift(self._excess, len(self._known)))
            self._excess += excess - known.excess
            group.excess += excess - known.excess
            known.excess = excess
        return predictor.remaining(
            prompt_id,
            prompt_tokens,
            output_tokens,
            returns,
            predictor.shift(self._excess, len(self._known)),
            max(0.0, group.excess - known.excess),
            group.num - 1,
            known.sums,
        )

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Stop tracking trajectories that have finished or were dropped.

        A finished trajectory's final length supersedes its progress. Call this after the view has applied the
        event.
        """
        match event:
            case ev.TrajectoryFinished():
                self._forget(event.trajectory_id)
            case ev.TrainStepFinished() | ev.TurnFailed():
                for gone in [known for known in self._known if known not in view.trajectories]:
                    self._forget(gone)
            case _:
                pass

    def _forget(self, trajectory_id: TrajectoryId) -> None:
        known = self._known.pop(trajectory_id, None)
        if known is None:
            return
        # Reset when empty, to discard accumulated rounding error.
        self._excess = self._excess - known.excess if self._known else 0.0
        group = self._groups[known.prompt_id]
        group.num -= 1
        group.excess -= known.excess
        group.first = None
        if not group.num:
            del self._groups[known.prompt_id]
