"""Warns if the samples of a group are copies of each other more often than their probabilities allow.

An independent sample repeats an earlier one of its group with the sum of those samples' probabilities, which the
engines have reported. The number of repeats is compared with the sum of these chances, by a Chernoff bound.
"""

import math
from collections.abc import Sequence
from typing import Final

from executor.tasks.episodes import Episode

_PREFIX_TOKENS: Final = 32
"""Samples from one random stream drift apart through rounding, so only their beginnings are compared."""
_SLACK: Final = 2.0
"""The probabilities of a group's samples differ by rounding, and by the version of the weights."""
_FALSE_ALARM: Final = 1e-9
_FEWEST: Final = 3


class CopiedSamples:
    """Follows the first turns of the trained samples, until it has warned."""

    def __init__(self, *, is_watching: bool = True) -> None:
        self._is_watching = is_watching
        self._num_copies, self._expected = 0, 0.0

    def warnings(self, episodes: Sequence[Episode]) -> list[str]:
        """Take a step's episodes, and return a line for the user, or none."""
        if not self._is_watching:
            return []
        groups: dict[tuple[int, int], dict[tuple[int, ...], float]] = {}
        for episode in sorted(episodes, key=lambda each: each.sample_index):
            if not episode.turn_spans:
                continue
            sequence, (start, end) = episode.sequences[0], episode.turn_spans[0]
            end = min(end, start + _PREFIX_TOKENS)
            earlier = groups.setdefault((episode.group_id, hash(tuple(sequence.tokens[:start]))), {})
            output, logprob = tuple(sequence.tokens[start:end]), sum(sequence.logprobs[start:end])
            self._expected += min(1.0, sum(earlier.values()))
            self._num_copies += output in earlier
            earlier.setdefault(output, math.exp(min(0.0, logprob)) if math.isfinite(logprob) else 1.0)
        if not self._is_too_many():
            return []
        self._is_watching = False
        return [
            f"warning: {self._num_copies} samples began as copies of others in their group, where their "
            f"probabilities allow about {self._expected:.1f}; the engines may share a random stream, so set "
            "executor.sampling.seeded: true, or start each external engine with another seed"
        ]

    def _is_too_many(self) -> bool:
        count, mean = self._num_copies, max(_SLACK * self._expected, 1e-300)
        if count < _FEWEST or count <= mean:
            return False
        return count * math.log(count / mean) - count + mean > -math.log(_FALSE_ALARM)
