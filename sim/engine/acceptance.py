"""Estimates speculative decoding acceptance by replaying vLLM's n-gram proposers on sampled tokens.

These drafts are deterministic, so rejection sampling accepts a draft token as often as it equals the sampled
token. The replay is therefore unbiased at the rollouts' temperature, whether or not they were generated with
speculation.
"""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from libra.cost.serving.speculation import AcceptanceConfig, SpeculationConfig

_Ints = npt.NDArray[np.int64]


class Rollout(NamedTuple):
    """A trajectory's tokens, with the (start, end) positions of each turn's output.

    Rollouts of the same `prompt` in the same train `step` form a GRPO group.
    """

    tokens: Sequence[int]
    turns: Sequence[tuple[int, int]]
    prompt: Hashable = None
    step: int = 0


@dataclass
class Counts:
    """The totals from replaying speculative decoding on recorded rollouts.

    Attributes:
        decoded: The output tokens, except each turn's first, which comes from the prefill.
        context_tokens: The sum of the decoded tokens' context lengths.
        steps: Entry i is the number of decode steps needed with drafts of i + 1 tokens.
        drafts: Entry i is how many of `steps[i]` had a draft, because an n-gram matched.
    """

    num_rollouts: int = 0
    decoded: int = 0
    context_tokens: int = 0
    steps: list[int] = field(default_factory=list[int])
    drafts: list[int] = field(default_factory=list[int])

    @classmethod
    def empty(cls, config: SpeculationConfig) -> "Counts":
        """Return zero totals for draft lengths 1 to `config.num_speculative_tokens`."""
        return cls(steps=[0] * config.num_speculative_tokens, drafts=[0] * config.num_speculative_tokens)

    def add(self, rollout: Rollout, found: list[bool], correct: list[int]) -> None:
        """Add one rollout to the totals.

        Args:
            found: Whether a draft exists at each position.
            correct: The number of correct leading tokens in each position's draft.
        """
        turns = [(start + 1, end) for start, end in rollout.turns if end > start + 1]
        self.num_rollouts += bool(turns)
        for start, end in turns:
            self.decoded += end - start
            self.context_tokens += (start + end - 1) * (end - start) // 2
            for index in range(len(self.steps)):
                position = start
                while position < end:
                    self.steps[index] += 1
                    self.drafts[index] += found[position]
                    position += 1 + min(correct[position], index + 1)

    def acceptance(self, measured_on: str) -> AcceptanceConfig:
        """Convert the totals to an `AcceptanceConfig`. At least one token must have been decoded."""
        return AcceptanceConfig(
            accepted_tokens=tuple(round(self.decoded / steps - 1, 3) for steps in self.steps),
            draft_rate=round(sum(self.drafts) / sum(self.steps), 3),
            context_tokens=round(self.context_tokens / self.decoded),
            measured_on=measured_on,
        )


def replay(rollouts: Iterable[Rollout], config: SpeculationConfig) -> Counts:
    """Replay n-gram speculative decoding on the rollouts, at every draft length up to the configured one."""
    counts = Counts.empty(config)
    for rollout in rollouts:
        sources, correct = own_drafts(rollout, config)
        counts.add(rollout, (sources >= 0).tolist(), correct.tolist())
    return counts


def own_drafts(rollout: Rollout, config: SpeculationConfig) -> tuple[_Ints, _Ints]:
    """Replay vLLM's n-gram proposer, which copies drafts from earlier in the same rollout.

    Returns:
        Two arrays over token positions: where the draft is copied from (-1 if there is none), and how many of
            its leading tokens are correct.
    """
    tokens = np.asarray(rollout.tokens, np.int64)
    sources = _draft_sources(tokens, config)
    return sources, _correct_tokens(tokens, sources, config)


def _draft_sources(tokens: _Ints, config: SpeculationConfig) -> _Ints:
    """Return the position from which each position's n-gram draft is copied, or -1 if nothing matches.

    The longest matching n-gram wins. `ngram` uses its earliest occurrence, and `ngram_gpu` its latest.
    """
    sources = np.full(len(tokens), -1)
    grams = np.zeros(len(tokens), np.int64)  # grams[i] identifies the n-gram that starts at i.
    for n in range(1, min(config.prompt_lookup_max, len(tokens) - 1) + 1):
        keys = grams[: len(tokens) - n] * (int(tokens.max()) + 1) + tokens[n - 1 : -1]
        _, earliest, grams = np.unique(keys, return_index=True, return_inverse=True)
        if n < config.prompt_lookup_min:
            continue
        order = np.argsort(grams, kind="stable")
        repeats = grams[order[1:]] == grams[order[:-1]]
        later, before = order[1:][repeats], order[:-1][repeats]
        sources[later + n] = (earliest[grams[later]] if config.method == "ngram" else before) + n
    return sources


def _correct_tokens(tokens: _Ints, sources: _Ints, config: SpeculationConfig) -> _Ints:
    """Return how many leading tokens of each position's full-length draft equal the sampled tokens."""
    positions, last = np.arange(len(tokens)), len(tokens) - 1
    # `ngram_gpu` pads its drafts with the last token.
    filler = tokens[positions - 1] if config.method == "ngram_gpu" else -1
    correct, is_right = np.zeros(len(tokens), np.int64), np.ones(len(tokens), bool)
    for offset in range(config.num_speculative_tokens):
        is_known = (sources >= 0) & (sources + offset < positions)
        drafted = np.where(is_known, tokens[np.minimum(sources + offset, last)], filler)
        is_right &= drafted == tokens[np.minimum(positions + offset, last)]
        correct += is_right
    return correct
