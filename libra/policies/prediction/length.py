"""A simple online predictor of total output length, from the prompt's identity and length.

    total(prompt, prompt_tokens, so_far) = E[output tokens | more than so_far]

This is a weighted mean of the prompt's last `_RECENT` finished trajectories, including group siblings, and of
the mean over prompts of similar length, which counts as `_PRIOR` trajectories. The shared mean decides for a
new prompt, and the prompt's own trajectories soon take over. This is Buehlmann's credibility mean with a
fixed weight.

Only lengths above `so_far` count. A trajectory that has outlasted its siblings is therefore not mistaken for
one of them, and short trajectories, which finish first, do not bias the estimate down.

Memory use is `_RECENT` numbers for each of `max_prompts` prompts (the least recently updated is evicted), one
histogram per doubling of prompt length, and the contents of `Histories`.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from math import log2
from typing import Final

from libra.core.events import Event
from libra.core.ids import PromptId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.prediction.history import CompletedTrajectory, Histories

MAX_PROMPTS: Final = 16_384
"""The maximum number of prompts stored. It exceeds the prompts per epoch of a day-long run, and takes a few MiB."""
_RECENT: Final = 16
"""The number of recent trajectories kept per prompt. It is one typical group, so that lengths from older
weights are forgotten.
"""
_PRIOR: Final = 1.0
"""The weight of the mean over similar prompts, in trajectories. One sibling is already as informative (data
card D7).
"""
_MIN_SUPPORT: Final = 8.0
"""The number of trajectories from prompts of similar length below which the mean over all prompts is used instead."""
_OUTLIER_FACTOR: Final = 1.5
"""The predicted total, as a multiple of the length so far, for a trajectory longer than any seen. Any factor
keeps it among the longest.
"""
_CELLS_PER_OCTAVE: Final = 4
_NUM_CELLS: Final = 24 * _CELLS_PER_OCTAVE + 1
"""The number of histogram bins. They cover up to 16 M tokens, which exceeds any context."""
_DECAY_THRESHOLD: Final = 2048.0
"""The total count at which a histogram is halved, so that lengths from older model weights decay."""


class Lengths:
    """A histogram of output lengths with four bins per doubling, in which old observations decay."""

    __slots__ = ("_number", "_tokens", "weight")

    def __init__(self) -> None:
        self._number = [0.0] * _NUM_CELLS
        self._tokens = [0.0] * _NUM_CELLS
        self.weight = 0.0
        """The effective number of observations, after decay."""

    def add(self, tokens: int) -> None:
        """Add an output length to the histogram."""
        if self.weight >= _DECAY_THRESHOLD:
            self._number = [number / 2 for number in self._number]
            self._tokens = [total / 2 for total in self._tokens]
            self.weight /= 2
        cell = _cell(tokens)
        self._number[cell] += 1.0
        self._tokens[cell] += tokens
        self.weight += 1.0

    def beyond(self, tokens: int) -> tuple[float, float]:
        """Return the count and mean of the lengths of at least `tokens`, or (0, 0) if there are none.

        The whole histogram bin that contains `tokens` is included.
        """
        cell = _cell(tokens)
        number = sum(self._number[cell:])
        return (number, sum(self._tokens[cell:]) / number) if number else (0.0, 0.0)

    def quantile(self, share: float) -> float:
        """Return the mean length of the bin that contains the quantile `share`, or 0 if the histogram is empty."""
        wanted, seen = share * self.weight, 0.0
        for cell, number in enumerate(self._number):
            seen += number
            if number and seen >= wanted:
                return self._tokens[cell] / number
        return 0.0


class PromptLengths:
    """Predicts total output length from finished trajectories of the same prompt and of similar-length prompts."""

    __slots__ = ("_by_octave", "_max_prompts", "_prompts", "all")

    def __init__(self, max_prompts: int = MAX_PROMPTS) -> None:
        self._max_prompts = max_prompts
        self._prompts: OrderedDict[PromptId, deque[int]] = OrderedDict()
        self._by_octave: dict[int, Lengths] = {}
        self.all = Lengths()
        """The histogram of output lengths over all prompts."""

    def __len__(self) -> int:
        return len(self._prompts)

    def learn(self, done: CompletedTrajectory) -> None:
        """Record the output length of a finished trajectory."""
        prompts = self._prompts
        recent = prompts.get(done.prompt_id)
        if recent is None:
            recent = prompts[done.prompt_id] = deque(maxlen=_RECENT)
            if len(prompts) > self._max_prompts:
                prompts.popitem(last=False)
        else:
            prompts.move_to_end(done.prompt_id)
        recent.append(done.output_tokens)
        octave = done.prompt_tokens.bit_length()
        if octave not in self._by_octave:
            self._by_octave[octave] = Lengths()
        self._by_octave[octave].add(done.output_tokens)
        self.all.add(done.output_tokens)

    def of_prompt(self, prompt_id: PromptId) -> float | None:
        """Return the mean output tokens of the prompt's recent trajectories, or None if none is stored."""
        recent = self._prompts.get(prompt_id)
        return None if recent is None else sum(recent) / len(recent)

    def total_tokens(self, prompt_id: PromptId, prompt_tokens: int, so_far: int) -> float | None:
        """Return a trajectory's expected total output tokens (at least `so_far`), or None if there is no data.

        Args:
            prompt_tokens: The length of the first prompt.
            so_far: The output tokens generated so far.
        """
        if not self.all.weight:
            return None
        number, mean = 0.0, 0.0
        octave = self._by_octave.get(prompt_tokens.bit_length())
        if octave is not None:
            number, mean = octave.beyond(so_far)
        if number < _MIN_SUPPORT:
            number, mean = self.all.beyond(so_far)
        own = [tokens for tokens in self._prompts.get(prompt_id, ()) if tokens > so_far]
        if not own and not number:
            return so_far * _OUTLIER_FACTOR
        prior = _PRIOR if number else 0.0
        return max(float(so_far), (sum(own) + prior * mean) / (len(own) + prior))


class OnlineLengths:
    """An output length predictor for trajectories in flight, which learns from the events of a run."""

    __slots__ = ("_histories", "lengths")

    def __init__(self, evidence: Iterable[CompletedTrajectory] = ()) -> None:
        self.lengths = PromptLengths()
        self._histories = Histories()
        for done in evidence:
            self.lengths.learn(done)

    def on_event(self, event: Event, view: ClusterView) -> CompletedTrajectory | None:
        """Process an event, and learn from and return the trajectory that it finishes, if any.

        The view must already reflect the event.
        """
        done = self._histories.on_event(event, view)
        if done is not None:
            self.lengths.learn(done)
        return done

    def total_tokens(self, trajectory: TrajectoryView) -> float | None:
        """Return the trajectory's expected output tokens over all turns, or None if there is no data."""
        live = self._histories.of(trajectory.trajectory_id)
        prompt_tokens = trajectory.prompt_tokens if live is None else live.prompt_tokens
        return self.lengths.total_tokens(trajectory.prompt_id, prompt_tokens, trajectory.output_tokens)

    def remaining_tokens(self, trajectory: TrajectoryView) -> float | None:
        """Return the trajectory's expected remaining output tokens (at least 1), or None if there is no data."""
        total = self.total_tokens(trajectory)
        return None if total is None else max(1.0, total - trajectory.output_tokens)


def _cell(tokens: int) -> int:
    return min(_NUM_CELLS - 1, int(_CELLS_PER_OCTAVE * log2(tokens + 1)))
