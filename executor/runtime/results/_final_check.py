"""Compare the written model with the trained policy and the model that training started from.

The gain is the change of the sampled tokens' log-probs from the start to the policy. The share that the written model
keeps is the slope of its own change against that one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

from executor.tasks.episodes import Episode
from executor.trainer._models.any_family import MAX_PROBE_ERROR
from executor.trainer.batch import Sample, TrainBatch
from libra.system import atomic

LEAST_KEPT: Final = 0.9
_SAMPLES_FILE: Final = "logs/last_batch.npz"
_ROWS: Final = 32
_PROMPT_TOKENS: Final = 384
_OUTPUT_TOKENS: Final = 128
_PADDED_TOKENS: Final = 4096
_SCORED_TOKENS: Final = 1024
_LEAST_GAIN: Final = 1e-4
"""A smaller root mean square of the gain is lost in float32's rounding."""
_LARGEST_STDERR: Final = 0.03
"""Of a share that rests on the trainer's own log-probs. Beyond it, the share says more about their noise."""


def keep_samples(root: Path, episodes: Sequence[Episode]) -> None:
    """Store excerpts of a step's trajectories, so that a run that resumes after its last step has them too."""
    samples: list[Sample] = []
    for episode in episodes[:: max(1, len(episodes) // _ROWS)]:
        if (sample := _excerpt(episode.tokens, episode.generated)) is None:
            continue
        more = [*samples, sample]
        padded, scored = (
            len(more) * max(len(each.tokens) for each in more),
            sum(each.num_loss_tokens for each in more),
        )
        if padded > _PADDED_TOKENS or scored > _SCORED_TOKENS:
            break
        samples = more
    if samples:
        (root / _SAMPLES_FILE).parent.mkdir(exist_ok=True)
        atomic.write_file(root / _SAMPLES_FILE, TrainBatch(tuple(samples)).to_bytes())


def _excerpt(tokens: list[int], generated: list[bool]) -> Sample | None:
    """Return both ends of the prompt and the beginning of the output. All models score the same excerpt."""
    if True not in generated:
        return None
    start = generated.index(True)
    head = min(start, _PROMPT_TOKENS // 3)
    tail = slice(max(head, start + head - _PROMPT_TOKENS), start + _OUTPUT_TOKENS)
    mask = np.array(generated[:head] + generated[tail], np.bool_)
    return Sample(
        0, 0, np.array(tokens[:head] + tokens[tail], np.int32), mask, np.zeros(len(mask), np.float32), 0.0
    )


def kept_samples(root: Path) -> tuple[Sample, ...]:
    """Return what `keep_samples` stored last; nothing for a run whose steps an earlier release made."""
    path = root / _SAMPLES_FILE
    return TrainBatch.from_bytes(path.read_bytes()).samples if path.is_file() else ()


@dataclass(frozen=True, slots=True)
class FinalCheck:
    """The result of the check. skipped: why there is none. error: why the model is not the trained one.

    gain: the root mean square of a token's change in log-prob. gain_kept: None if the gain is too small to measure.
    logprob_diff_mean: between the trainer and the written model, or its adapter if that is larger.
    """

    num_tokens: int = 0
    gain: float | None = None
    gain_kept: float | None = None
    gain_kept_stderr: float | None = None
    logprob_diff_mean: float | None = None
    skipped: str = ""
    error: str = ""

    @classmethod
    def of(cls, scores: Mapping[str, Any], dtype: str) -> "FinalCheck":
        """Judge the answer of `TrainerClient.score_written`. dtype: the trainer's."""
        if "final" not in scores:
            return cls(skipped=scores.get("skipped", ""), error=scores.get("error", ""))
        trainer, start, final = (np.array(scores[name]) for name in ("trainer", "start", "final"))
        policy = np.array(scores.get("adapter", trainer))
        gap = float(np.abs([final - trainer, policy - trainer]).mean(1).max())
        if not gap <= MAX_PROBE_ERROR[dtype]:
            explained = f"and rounding explains {MAX_PROBE_ERROR[dtype]:g}"
            return cls(
                len(final),
                error=f"its log-probs differ from the trainer's by {gap:.2g} on average, {explained}",
            )
        gained, kept = policy - start, final - start
        # A merge adds noise to the written model, and the trainer's type to its log-probs. The other one is exact.
        exact = gained if "adapter" in scores else kept
        gain, whole = float(np.sqrt(np.mean(exact**2))), float(exact @ gained)
        if gain < _LEAST_GAIN or whole <= 0:
            return cls(len(final), gain, logprob_diff_mean=gap)
        share = float(exact @ kept) / whole
        stderr = float(np.linalg.norm(exact * (kept - share * gained))) / whole
        if "adapter" not in scores and stderr > _LARGEST_STDERR:
            return cls(len(final), gain, logprob_diff_mean=gap)
        return cls(len(final), gain, share, stderr, gap)

    def loses_gain(self, num_stderrs: float = 0.0) -> bool:
        """Return whether the share is below the least, by more than so many standard errors."""
        return (
            self.gain_kept is not None
            and self.gain_kept + num_stderrs * (self.gain_kept_stderr or 0) < LEAST_KEPT
        )

    def described(self) -> str:
        """Return what was measured, as the end of a sentence about the model."""
        if self.gain_kept is None:
            share = "the gain is too small to measure"
        else:
            share = f"it keeps {self.gain_kept:.0%} +/- {self.gain_kept_stderr:.0%} of the gain"
        return (
            f"on {self.num_tokens:,} sampled tokens {share}, and its log-probs are within "
            f"{self.logprob_diff_mean:.2g} of the trainer's on average"
        )
