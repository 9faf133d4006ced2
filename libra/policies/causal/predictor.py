"""Predicts a trajectory's remaining output length, learning online from finished trajectories.

The log of the remaining length is estimated in levels. Each corrects the one before and is shrunk when it has few
samples:

- all trajectories: the mean by turn, and a prior where there is nothing;
- own progress: tokens so far, tokens a turn against what is usual for the tools called; state of the last return,
  and how many calls failed beyond what is usual for the tools;
- the prompt: how far its finished samples lay from the mean, in total length and in number of turns;
- prompt and turn: what they still had to do at this very turn; prompt and tokens: likewise from this many tokens on.

The weight of each correction is learned too (`libra.policies.causal.window`), separately for early and late turns.
The residuals give the spread, which is mixed with the remaining lengths of the prompt's other samples
(`libra.policies.causal.spread`). A trajectory is always fitted against the *other* samples of its prompt, as in
prediction.

The same trajectories in the same order give the same predictions, and a query changes nothing. Means, weights and
spread come from the last `window` trajectories. Older samples of a prompt decay by `horizon_samples` and are stored
relative to the mean of their time, so they follow a drift. `max_prompts`, `window`, `MAX_TURNS`, `MAX_TOTALS` and
`MAX_TOOLS` bound the memory.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from libra.core.ids import PromptId, ToolStatus
from libra.policies.causal.evidence import MAX_TURNS, TURNS_COLUMN, PromptEvidence
from libra.policies.causal.features import (
    BANDS,
    FAILURES_WEIGHT,
    FAR,
    LEAST_REST,
    LOG_TURNS,
    RATE_WEIGHT,
    SAMPLE_WEIGHT,
    prompt_feature,
    so_far_feature,
)
from libra.policies.causal.history import CompletedTrajectory, ToolReturn
from libra.policies.causal.rest import Rest, Shape
from libra.policies.causal.signals import ANY, CausalState, SignalConfig, Signals
from libra.policies.causal.spread import known_class
from libra.policies.causal.window import Estimates, Fit, Prior, Sample, no_estimates


@dataclass(frozen=True, slots=True)
class PredictorConfig:
    """What is told apart, and how long it is remembered.

    prompt_id, turn, progress, tool, outcome, payload: whether an estimate may depend on it (progress: tokens so far).
    prior_median_tokens, prior_sigma: log-normal rest before any evidence (the middle of the presets' totals).
    window: trajectories that means, weights and spread are taken from. horizon_samples: samples of a prompt after
    which evidence from before the window has faded to 1/e. max_prompts: prompts remembered, at least `window`.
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
"""Tools told apart by name: above those of any harness known, and a bound where names are made up."""
_SUCCESS: Final = ToolStatus.SUCCESS
_SHIFT_WEIGHT: Final = 20.0
"""Trajectories that the mean as it was weighs as much as, against the progress of those under way."""
_FIT_EVERY: Final = 256
"""Trajectories between two fits, once so many are known; before, a fit follows each doubling."""


class ReturnSums:
    """What the returns of one trajectory come to so far: for who asks about it after each, so that none is looked at
    twice. Always with the same, growing `returns`."""

    __slots__ = ("before", "estimates", "excess", "num", "precision", "weighted")

    def __init__(self) -> None:
        self.estimates: Estimates | None = None  # that the sums are by
        self.num = 0


class _OfPrompt(NamedTuple):
    """What the `num` finished samples of a prompt say about another one at some turn and length."""

    num: float
    corrections: tuple[float, ...]
    shape: Shape
    siblings: Sequence[tuple[float, float]]
    sibling_weight: float


class RestPredictor:
    """See the module."""

    __slots__ = (
        "_answer", "_config", "_estimates", "_evidence", "_num_until_fit", "_outcome", "_prior", "_question",
        "_signals", "_states", "_tools", "_window",
    )  # fmt: skip

    def __init__(self, config: PredictorConfig | None = None, signals: SignalConfig | None = None) -> None:
        """signals: payload limits; what it switches off stays off."""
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
        self._evidence = PromptEvidence(config.max_prompts, math.exp(-1 / config.horizon_samples))
        self._window: deque[Sample] = deque()
        self._num_until_fit = 1
        self._prior = Prior(math.log(config.prior_median_tokens), config.prior_sigma)
        self._estimates = no_estimates(self._prior)
        # The arguments of the last `_of_prompt`, while its answer holds. A poll asks about siblings in a row.
        self._question: tuple[PromptId, int, int] | None = None

    @property
    def num_prompts(self) -> int:
        """Prompts remembered."""
        return len(self._evidence)

    def shift(self, excess: float, num: int) -> float:
        """Of all log rests, for `num` trajectories under way that exceed expectations by so much together."""
        return excess / (len(self._window) + num + _SHIFT_WEIGHT)

    def rest(
        self,
        prompt_id: PromptId,
        prompt_tokens: int,
        output_tokens: int,
        returns: Sequence[ToolReturn],
        shift: float = 0.0,
        group_excess: float = 0.0,
        group_num: int = 0,
        own_sums: ReturnSums | None = None,
    ) -> Rest:
        """Of a trajectory under way. output_tokens: generated so far; returns: so far, oldest first.

        own_sums: of these returns, where the caller keeps them for its next question.

        What trajectories that have not ended tell (`libra.policies.causal.group_progress`): `shift`, of all log
        rests; group_excess, group_num: of the other samples of the prompt under way.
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
        rate, failures = self._of_returns(returns, own_sums) if returns else (0.0, 0.0)
        place += c[14] * failures
        if config.progress:
            so_far = so_far_feature(output_tokens)
            place += c[1] * so_far + c[5] * rate
            place += c[6] * so_far * so_far + c[7] * rate * rate + c[8] * so_far * rate
        question = prompt_id, turn, output_tokens if config.progress else 0
        if question != self._question:
            self._question, self._answer = question, self._of_prompt(*question)
        num, corrections, shape, siblings, weight = self._answer
        if group_excess and config.prompt_id:
            # So far would each of these features move if the samples under way ended as expected.
            place += (c[9] + c[11] + c[12]) * group_excess / (group_num + SAMPLE_WEIGHT + num)
        for correction in corrections:
            place += correction
        return Rest(place, shape, siblings, weight)

    def _of_prompt(self, prompt_id: PromptId, turn: int, so_far: int) -> _OfPrompt:
        estimates = self._estimates
        shapes, sibling_weights = estimates.spread
        slot = self._evidence.slot(prompt_id)
        if slot is None:
            return _OfPrompt(0.0, (), shapes[BANDS[turn]][0], (), 0.0)
        mean, c = estimates.mean_list[turn], estimates.coefficients[BANDS[turn]]
        sums, counts = self._evidence.sums, self._evidence.counts
        num = counts.item(slot, TURNS_COLUMN)
        at_turn, num_turn = sums.item(slot, turn), counts.item(slot, turn)
        longer, over, siblings = self._against_totals(slot, so_far, mean)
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
        """Take in a finished trajectory."""
        self._take_in(done)
        self._num_until_fit -= 1
        if not self._num_until_fit:
            self.fit()

    def learn_all(self, evidence: Iterable[CompletedTrajectory]) -> None:
        """Take in what is already there, oldest first, for less work: a fit for every half window, and at the end."""
        until_fit = half = max(1, self._config.window // 2)
        for done in evidence:
            self._take_in(done)
            until_fit -= 1
            if not until_fit:
                self.fit()
                until_fit = half
        self.fit()

    def fit(self) -> None:
        """Bring the estimates up to date with all that was learned; `learn` does so by itself now and then."""
        if not self._window:
            return
        self._question = None
        self._num_until_fit = min(_FIT_EVERY, len(self._window))
        self._estimates = Fit(
            self._window,
            self._evidence,
            self._prior,
            progress=self._config.progress,
            num_states=len(self._states),
            num_tools=len(self._tools),
        ).estimates()

    def _take_in(self, done: CompletedTrajectory) -> None:
        self._question = None
        sample = self._sample(done)
        if self._config.prompt_id:
            sample.slot, sample.place = self._evidence.add(
                done.prompt_id, sample.columns, sample.distances, sample.share
            )
        self._window.append(sample)
        if len(self._window) > self._config.window:
            old = self._window.popleft()
            if old.slot >= 0:
                self._evidence.settle(old.slot, old.columns, old.distances)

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
        sample.log_rest = np.log(np.maximum(done.output_tokens - so_far, 1.0))
        sample.log_tokens = np.log(np.maximum(so_far[1:] - so_far[:-1], 1.0))
        sample.log_prompt = prompt_feature(done.prompt_tokens)
        sample.log_turns = math.log1p(len(done.returns))
        sample.columns = np.arange(num + 2) if self._config.turn else np.zeros(num + 2, dtype=np.int64)
        sample.columns[-1] = TURNS_COLUMN
        sample.distances = distances = np.empty(num + 2)
        distances[:-1], distances[-1] = sample.log_rest, sample.log_turns
        distances -= self._estimates.means[sample.columns]
        sample.share = sample.total * math.exp(-self._estimates.mean_list[0])
        sample.slot = sample.place = -1
        return sample

    def _state(self, returned: ToolReturn) -> CausalState:
        tool = returned.tool if returned.tool in self._tools else ANY
        return self._signals.state(tool, returned.status, returned.payload_tokens)

    def _of_returns(self, returns: Sequence[ToolReturn], sums: ReturnSums | None) -> tuple[float, float]:
        """Features `RATE` and `FAILURES`."""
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

    def _against_totals(
        self, slot: int, so_far: int, mean: float
    ) -> tuple[float, float, list[tuple[float, float]]]:
        """Features `LONGER` and `OVER`, and the rests of the samples that were longer, each counting once."""
        typical = self._estimates.mean_list[0]
        token = math.exp(-typical)  # as a share
        share_so_far = so_far * token
        shares = [share for share in self._evidence.totals[slot].tolist() if share]
        least = share_so_far + LEAST_REST * token
        rests = [share - share_so_far for share in shares if share > least]
        num, num_longer = len(shares), len(rests)
        logs = sum(map(math.log, rests)) + num_longer * (typical - mean)
        return (
            logs / (num_longer + SAMPLE_WEIGHT),
            (num - num_longer) / (num + SAMPLE_WEIGHT),
            [(rest / token, 1.0) for rest in rests],
        )
