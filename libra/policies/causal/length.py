"""How long trajectories become: a simple online predictor by prompt and by the length of the first prompt.

    total(prompt, prompt_tokens, so_far) = E[output tokens | more than so_far]

is the mean of what is known of the prompt itself (its last `_RECENT` finished trajectories, siblings of the group
included) and of all prompts of about that length, the latter counted as `_PRIOR` trajectories of the prompt: where a
prompt is new the common mean decides, and after a few of its trajectories they do. That is Buehlmann's credibility
mean with a fixed weight. Only lengths beyond `so_far` count, so a trajectory that has outlived its siblings is not
taken for one of them, and the shorter ones, which finish first, do not pull down the rest.

Memory: `max_prompts` prompts (the one not heard of for longest goes first) of `_RECENT` numbers each, a table per
octave of prompt lengths, and what `Histories` keeps.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from math import log2
from typing import Final

from libra.core.events import Event
from libra.core.ids import PromptId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.causal.history import CompletedTrajectory, Histories

MAX_PROMPTS: Final = 16_384
"""Prompts remembered: more than the steps of a day's run see between two epochs, and a few MiB."""
_RECENT: Final = 16
"""Trajectories of a prompt that count: one group of the usual size, so weights that have moved on are forgotten."""
_PRIOR: Final = 1.0
"""Weight of the common mean, in trajectories of the prompt: one sibling already says as much (data card D7)."""
_MIN_SUPPORT: Final = 8.0
"""Trajectories below which prompts of about that length say less than all prompts do."""
_OUTLIVED: Final = 1.5
"""What has outlived all that was ever seen is taken to be two thirds done: any factor keeps it among the longest."""
_CELLS_PER_OCTAVE: Final = 4
_NUM_CELLS: Final = 24 * _CELLS_PER_OCTAVE + 1
"""Up to 16 M tokens, beyond any context."""
_FULL: Final = 2048.0
"""Lengths after which a table is halved, so that old ones fade while weights move on."""


class Lengths:
    """A table of lengths in cells of a quarter octave; its oldest half fades as new ones come."""

    __slots__ = ("_number", "_tokens", "weight")

    def __init__(self) -> None:
        self._number = [0.0] * _NUM_CELLS
        self._tokens = [0.0] * _NUM_CELLS
        self.weight = 0.0
        """Lengths that count, those that fade in part."""

    def add(self, tokens: int) -> None:
        """Count a length."""
        if self.weight >= _FULL:
            self._number = [number / 2 for number in self._number]
            self._tokens = [total / 2 for total in self._tokens]
            self.weight /= 2
        cell = _cell(tokens)
        self._number[cell] += 1.0
        self._tokens[cell] += tokens
        self.weight += 1.0

    def beyond(self, tokens: int) -> tuple[float, float]:
        """Number and mean of the lengths from the cell of `tokens` on (of all at 0); (0, 0) if there are none."""
        cell = _cell(tokens)
        number = sum(self._number[cell:])
        return (number, sum(self._tokens[cell:]) / number) if number else (0.0, 0.0)

    def quantile(self, share: float) -> float:
        """The mean of the cell in which that share of the lengths is reached; 0 where nothing is known."""
        wanted, seen = share * self.weight, 0.0
        for cell, number in enumerate(self._number):
            seen += number
            if number and seen >= wanted:
                return self._tokens[cell] / number
        return 0.0


class PromptLengths:
    """See the module: what finished trajectories say of the length of others."""

    __slots__ = ("_by_octave", "_max_prompts", "_prompts", "all")

    def __init__(self, max_prompts: int = MAX_PROMPTS) -> None:
        self._max_prompts = max_prompts
        self._prompts: OrderedDict[PromptId, deque[int]] = OrderedDict()
        self._by_octave: dict[int, Lengths] = {}
        self.all = Lengths()
        """Of all prompts."""

    def __len__(self) -> int:
        return len(self._prompts)

    def learn(self, done: CompletedTrajectory) -> None:
        """Take in a finished trajectory."""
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
        """Mean output tokens of the prompt's own recent trajectories; `None` where none has finished."""
        recent = self._prompts.get(prompt_id)
        return None if recent is None else sum(recent) / len(recent)

    def total_tokens(self, prompt_id: PromptId, prompt_tokens: int, so_far: int) -> float | None:
        """Expected output tokens of a whole trajectory, at least `so_far`; `None` where nothing is known at all.

        prompt_tokens: of the first prompt. so_far: output tokens that it has generated.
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
            return so_far * _OUTLIVED
        prior = _PRIOR if number else 0.0
        return max(float(so_far), (sum(own) + prior * mean) / (len(own) + prior))


class OnlineLengths:
    """`PromptLengths` that learns from the events of a run, and answers for trajectories under way."""

    __slots__ = ("_histories", "lengths")

    def __init__(self, evidence: Iterable[CompletedTrajectory] = (), max_prompts: int = MAX_PROMPTS) -> None:
        self.lengths = PromptLengths(max_prompts)
        self._histories = Histories()
        for done in evidence:
            self.lengths.learn(done)

    def on_event(self, event: Event, view: ClusterView) -> CompletedTrajectory | None:
        """Take in an event that the view has taken in; the trajectory that it finished, if any."""
        done = self._histories.on_event(event, view)
        if done is not None:
            self.lengths.learn(done)
        return done

    def total_tokens(self, trajectory: TrajectoryView) -> float | None:
        """Expected output tokens of all its turns; `None` where nothing is known at all."""
        live = self._histories.of(trajectory.trajectory_id)
        prompt_tokens = trajectory.prompt_tokens if live is None else live.prompt_tokens
        return self.lengths.total_tokens(trajectory.prompt_id, prompt_tokens, trajectory.output_tokens)

    def remaining_tokens(self, trajectory: TrajectoryView) -> float | None:
        """Expected output tokens from here to its end, at least 1; `None` where nothing is known at all."""
        total = self.total_tokens(trajectory)
        return None if total is None else max(1.0, total - trajectory.output_tokens)


def _cell(tokens: int) -> int:
    return min(_NUM_CELLS - 1, int(_CELLS_PER_OCTAVE * log2(tokens + 1)))
