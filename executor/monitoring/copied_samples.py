"""Detects groups whose samples are identical more often than their probabilities explain.

The chance that an independent sample repeats an earlier sample of its group is the sum of those samples'
engine-reported probabilities. A Chernoff bound compares the observed and expected numbers of repeats.
"""

import math
from collections.abc import Sequence
from typing import Final

from executor.tasks.episodes import Episode
from libra.core.errors import UserError

_PREFIX_TOKENS: Final = 32
"""The prefix length to compare. Samples from the same random stream later diverge through rounding."""
_SLACK: Final = 2.0
"""A safety factor on the expected repeats, because probabilities vary with rounding and weight version."""
_FALSE_ALARM: Final = 1e-9
_MIN_COPIES: Final = 3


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
