"""Keeps the weights with the highest evaluation reward, as the Hugging Face folder `checkpoints/best-STEP/`.

The trainer has newer weights by the time an evaluation ends. Each version that may be evaluated is therefore
exported when it is published, and kept or deleted once its result is known.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from executor.storage.removal import remove_in_background
from executor.tasks.environments.serving import write_stop_tokens, write_template_defaults
from executor.tasks.prompts.chat import ChatTokens
from executor.trainer.client import TrainerClient, weights_folder
from libra.migrations.run_folder import scored_failures
from libra.record.derived.curves import read_curve
from libra.record.derived.evaluations import failures_of

_EVALUATION: Final = "evaluation.json"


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
        """Return the best model's evaluation, keyed by its path, ignoring user copies like `best-000010.bak`.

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
