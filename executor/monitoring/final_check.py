"""Verifies that the exported model retains what training changed.

The *gain* is the change in the sampled tokens' log-probs from the initial model to the trained policy.
Regressing the exported model's change on the gain gives the fraction retained.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

from executor.tasks.episodes import Episode
from executor.trainer.batch import Sample, TrainBatch
from executor.trainer.models.any_family import MAX_PROBE_ERROR
from libra.system import atomic

LEAST_KEPT: Final = 0.9
_SAMPLES_FILE: Final = "logs/last_batch.npz"
_ROWS: Final = 32
_PROMPT_TOKENS: Final = 384
_OUTPUT_TOKENS: Final = 128
_PADDED_TOKENS: Final = 4096
_SCORED_TOKENS: Final = 1024
_MIN_GAIN: Final = 1e-4
"""The smallest RMS log-prob change that is distinguishable from float32 rounding."""
_MAX_STDERR: Final = 0.03
"""The largest acceptable standard error of `gain_kept`, the fraction of training's effect that the export
retains, if it is estimated from the trainer's own log-probs. Above this, the estimate mostly reflects their
noise.
"""


def keep_samples(root: Path, episodes: Sequence[Episode]) -> None:
    """Save excerpts of a train step's trajectories, for verifying the final model later.

    They go to disk, so that a run that resumes after its last step has them too.
    """
    samples: list[Sample] = []
    for episode in episodes[:: max(1, len(episodes) // _ROWS)]:
        if (sample := _excerpt(episode.tokens, episode.sequence.generated)) is None:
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
    """Shorten a trajectory to both ends of its prompt and the start of its output.

    All compared models score this same excerpt. Return None if nothing was generated.
    """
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
    """Load the excerpts last saved by `keep_samples`, if any."""
    path = root / _SAMPLES_FILE
    return TrainBatch.from_bytes(path.read_bytes()).samples if path.is_file() else ()


@dataclass(frozen=True, slots=True)
class FinalCheck:
    """The result of comparing the exported model's log-probs with the trainer's.

    Attributes:
        gain: The RMS change in token log-probs due to training.
        gain_kept: The fraction of that change that the export retains, or None if too small to measure.
        logprob_diff_mean: The export's mean absolute difference from the trainer. With LoRA, it is the larger
            of the merged model's and the adapter's.
        skipped: Why the check did not run.
        error: Why the check failed.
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
        """Compare the exported model's log-probs with those of the trainer and the initial model.

        Args:
            scores: The result of `TrainerClient.score_written`.
            dtype: The trainer's dtype.
        """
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
        # Merging an adapter adds noise to the export's log-probs. Without an adapter, the trainer's dtype
        # adds noise to its own. In each case, the other side is exact.
        exact = gained if "adapter" in scores else kept
        gain, whole = float(np.sqrt(np.mean(exact**2))), float(exact @ gained)
        if gain < _MIN_GAIN or whole <= 0:
            return cls(len(final), gain, logprob_diff_mean=gap)
        share = float(exact @ kept) / whole
        stderr = float(np.linalg.norm(exact * (kept - share * gained))) / whole
        if "adapter" not in scores and stderr > _MAX_STDERR:
            return cls(len(final), gain, logprob_diff_mean=gap)
        return cls(len(final), gain, share, stderr, gap)

    def loses_gain(self, num_stderrs: float = 0.0) -> bool:
        """Return whether the exported model retains too little of training's log-prob change.

        This means that `gain_kept` is below `LEAST_KEPT` by more than `num_stderrs` standard errors.
        """
        return (
            self.gain_kept is not None
            and self.gain_kept + num_stderrs * (self.gain_kept_stderr or 0) < LEAST_KEPT
        )

    def described(self) -> str:
        """Format the measurements as a clause for a message about the exported model."""
        if self.gain_kept is None:
            share = "the gain is too small to measure"
        else:
            share = f"it keeps {self.gain_kept:.0%} +/- {self.gain_kept_stderr:.0%} of the gain"
        return (
            f"on {self.num_tokens:,} sampled tokens {share}, and its log-probs are within "
            f"{self.logprob_diff_mean:.2g} of the trainer's on average"
        )
