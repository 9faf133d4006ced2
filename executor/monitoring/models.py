"""Exports a run's Hugging Face folders: the best weights so far, and the final ones, which it verifies.

The final model must retain what training changed. The *gain* is the change in the sampled tokens' log-probs from
the initial model to the trained policy. Regressing the exported model's change on the gain gives the fraction
retained.

The weights with the highest evaluation reward are kept as `checkpoints/best-STEP/`. The trainer has newer weights
by the time an evaluation ends. Each version that may be evaluated is therefore exported when it is published, and
kept or deleted once its result is known.
"""

import asyncio
import json
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

from executor.storage.checkpoints import remove_in_background
from executor.storage.run_folder import REJECTED
from executor.tasks.episodes import Episode
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.serving import write_stop_tokens, write_template_defaults
from executor.trainer.batch import Sample, TrainBatch
from executor.trainer.client import TrainerClient, weights_folder
from executor.trainer.models.any_family import MAX_PROBE_ERROR
from libra.core.errors import UserError
from libra.migrations.run_folder import scored_failures
from libra.record.learning import failures_of, read_curve
from libra.system import atomic

_LEAST_KEPT: Final = 0.9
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

FINAL: Final = "final"
_STEP_FILE: Final = "STEP"
"""The file with the exported step number. An extended run keeps its old `final/` until it completes again."""
_CHECK_FILE: Final = "check_results.json"
_WEIGHTS: Final = {
    "trained": "the trained weights",
    "merged": "the adapter merged in float32",
    "stochastic": "the adapter merged into bfloat16 by stochastic rounding",
}

_EVALUATION: Final = "evaluation.json"


def keep_samples(root: Path, episodes: Sequence[Episode]) -> None:
    """Save excerpts of a train step's trajectories, for verifying the final model later.

    They go to disk, so that a run that resumes after its last step has them too.
    """
    samples: list[Sample] = []
    for episode in episodes[:: max(1, len(episodes) // _ROWS)]:
        if (sample := _excerpt(episode.tokens, episode.sequence.generated)) is None:
            continue
        more = [*samples, sample]
        padded = len(more) * max(len(each.tokens) for each in more)
        scored = sum(each.num_loss_tokens for each in more)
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

        This means that `gain_kept` is below `_LEAST_KEPT` by more than `num_stderrs` standard errors.
        """
        return (
            self.gain_kept is not None
            and self.gain_kept + num_stderrs * (self.gain_kept_stderr or 0) < _LEAST_KEPT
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


async def write_final_model(
    trainer: TrainerClient,
    version: int,
    root: Path,
    lora: bool = False,
    *,
    tokens: ChatTokens | None = None,
    dtype: str = "bfloat16",
) -> list[str]:
    """Export the trainer's weights to `root/final`, verify them, and return messages about the check.

    Raises UserError if writing or verification fails.

    Args:
        version: The trainer's current weight version.
        lora: Whether there is an adapter, which is merged and also saved in `adapter/`.
        tokens: Supplies the stop tokens and template variables to store with the model.
        dtype: The trainer's dtype.
    """
    final, staging = root / FINAL, atomic.partial_path(root / FINAL)
    written, lines = weights_folder(staging, version), list[str]()
    check = await _write_and_check(trainer, version, root, staging, "final", dtype)
    weights = "trained" if not lora else "merged" if dtype == "float32" else "stochastic"
    if weights == "stochastic" and check.loses_gain():
        lines.append(
            f"warning: merged into {dtype}, the model kept {check.gain_kept:.0%} of the gain, so it is float32; load "
            f"it in float32, or serve {final / 'adapter'}"
        )
        check = await _write_and_check(trainer, version, root, staging, "final_float32", dtype)
        weights = "merged"
    # In bfloat16 without an adapter, `gain_kept` relies on noisy log-probs, so a low value only warns.
    error = check.error or (check.described() if (lora or dtype == "float32") and check.loses_gain(3) else "")
    target = root / REJECTED if error else final
    try:
        if tokens is not None:
            write_stop_tokens(written, tokens.stop_token_ids)
            write_template_defaults(written, tokens.template_options)
        record = asdict(check) | {"weights": weights, "error": error}
        (written / _CHECK_FILE).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
        (written / _STEP_FILE).write_text(f"{version}\n", encoding="utf-8")
        for earlier in filter(Path.exists, dict.fromkeys((target, root / REJECTED))):
            earlier.rename(staging / earlier.name)
        written.rename(target)
    except OSError as failure:
        raise UserError(
            f"{final}: cannot be written ({failure.strerror}); fix that and run again"
        ) from failure
    await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
    if error:
        raise UserError(
            f"{target}: is not the trained model: {error}; the checkpoint{' and adapter/ are' if lora else ' is'} "
            "kept, so run the same command again with another version of transformers"
        )
    if check.skipped:
        return [
            *lines,
            f"warning: the final model has {_WEIGHTS[weights]}, and was not checked: {check.skipped}",
        ]
    warning = f"warning: less than {_LEAST_KEPT:.0%} of the gain is confirmed: " * check.loses_gain()
    return [*lines, f"{warning}the final model has {_WEIGHTS[weights]}; {check.described()}"]


async def _write_and_check(
    trainer: TrainerClient, version: int, root: Path, staging: Path, mode: Any, dtype: str
) -> FinalCheck:
    await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
    await trainer.publish(version, mode, staging)
    if not (samples := kept_samples(root)):
        return FinalCheck(skipped="the run has kept no trajectories")
    return FinalCheck.of(await trainer.score_written(weights_folder(staging, version), samples), dtype)


class BestModel:
    """Keeps an export of the model with the highest evaluation reward.

    Args:
        folder: The run's checkpoint folder.
        curve: The number of the current series of comparable evaluations. Each series has its own best model.
    """

    def __init__(self, folder: Path, trainer: TrainerClient, tokens: ChatTokens, curve: int) -> None:
        self._folder, self._trainer, self._tokens = folder, trainer, tokens
        self._suffix = f"-curve-{curve}" if curve else ""
        self._staging = folder / ".candidates"
        self._offered: set[int] = set()
        self.close()  # A killed attempt may have left other weights under the same step.

    async def offer(self, version: int) -> None:
        """Export the trainer's weights, in case their evaluation turns out to be the best.

        `version` must be that of the trainer's current weights. Version 0 (untrained) is skipped. Raises
        UserError.
        """
        if version > 0 and version not in self._offered:
            await self._trainer.publish(version, "final", self._staging)
            self._offered.add(version)

    def on_evaluated(self, row: Mapping[str, Any]) -> None:
        """Keep the weights evaluated in an `eval.jsonl` row if they beat the best so far. Raises OSError."""
        version, kept = row["version"], self._kept()
        if version in self._offered and all(_beats(row, each) for each in kept.values()):
            written = weights_folder(self._staging, version)
            write_stop_tokens(written, self._tokens.stop_token_ids)
            write_template_defaults(written, self._tokens.template_options)
            (written / _EVALUATION).write_text(json.dumps(row) + "\n", encoding="utf-8")
            target = self._folder / f"best-{version:06d}{self._suffix}"
            if target.exists():  # A resumed run has repeated this step.
                remove_in_background(target)
            written.rename(target)
            self._offered.remove(version)
            for beaten in kept.keys() - {target}:
                remove_in_background(beaten)
        for passed in [each for each in self._offered if each <= version]:
            self._offered.remove(passed)
            remove_in_background(weights_folder(self._staging, passed))

    def summary(self) -> list[str]:
        """Return a summary line with the best model's step, reward and path."""
        return [
            f"best model (step {row['version']}, evaluation reward {row['reward_mean']:.3f}"
            + (f", in which {failures}" if (failures := failures_of(row)) else "")
            + f"): {path}"
            for path, row in self._kept().items()
        ]

    def close(self) -> None:
        """Remove the exports that were never evaluated."""
        if self._staging.exists():
            remove_in_background(self._staging)

    def _kept(self) -> dict[Path, dict[str, Any]]:
        """Return the `eval.jsonl` row of each saved best model, by folder, ignoring copies like `best-000010.bak`.

        Only the current series of comparable evaluations is considered.
        """
        return {
            path: row
            for path in self._folder.glob("best-*")
            if re.fullmatch(rf"best-\d+{self._suffix}", path.name)
            for row in read_curve(path / _EVALUATION)
        }


def _beats(row: Mapping[str, Any], best: Mapping[str, Any]) -> bool:
    """Return whether evaluation `row` has a higher mean reward than the earlier evaluation `best`.

    For fairness, `best`'s failed episodes are rescored with the reward that `row` gives failures, which may
    be lower.
    """
    mean, num_failed = best["reward_mean"], best.get("num_failed", 0)
    if num_failed:
        num_episodes, failure_reward = scored_failures(best)
        mean += (row["unsolved_reward"] - failure_reward) * num_failed / num_episodes
    return row["reward_mean"] > mean
