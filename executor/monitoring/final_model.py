"""Exports and verifies `final/`, a completed run's Hugging Face folder, which appears atomically."""

import asyncio
import json
import shutil
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from executor.monitoring.final_check import LEAST_KEPT, FinalCheck, kept_samples
from executor.storage.run_folder import REJECTED
from executor.tasks.environments.serving import write_stop_tokens, write_template_defaults
from executor.tasks.prompts.chat import ChatTokens
from executor.trainer.client import TrainerClient, weights_folder
from libra.core.errors import UserError

FINAL: Final = "final"
STEP_FILE: Final = "STEP"
"""The file with the exported step number. An extended run keeps its old `final/` until it completes again."""
_CHECK_FILE: Final = "check_results.json"
_WEIGHTS: Final = {
    "trained": "the trained weights",
    "merged": "the adapter merged in float32",
    "stochastic": "the adapter merged into bfloat16 by stochastic rounding",
}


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
    final, staging = root / FINAL, root / f".{FINAL}.partial"
    written, lines = weights_folder(staging, version), list[str]()
    check = await _write_and_check(trainer, version, root, staging, "final", dtype)
    weights = "trained" if not lora else "merged" if dtype == "float32" else "stochastic"
    if weights == "stochastic" and check.loses_gain():
        lines.append(
            f"warning: merged into {dtype}, the model kept {check.gain_kept:.0%} of the gain, so it is float32; load "
            f"it in float32, or serve {final / 'adapter'}"
        )
        check, weights = (
            await _write_and_check(trainer, version, root, staging, "final_float32", dtype),
            "merged",
        )
    # In bfloat16 without an adapter, `gain_kept` relies on noisy log-probs, so a low value only warns.
    error = check.error or (check.described() if (lora or dtype == "float32") and check.loses_gain(3) else "")
    target = root / REJECTED if error else final
    try:
        if tokens is not None:
            write_stop_tokens(written, tokens.stop_token_ids)
            write_template_defaults(written, tokens.template_options)
        record = asdict(check) | {"weights": weights, "error": error}
        (written / _CHECK_FILE).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
        (written / STEP_FILE).write_text(f"{version}\n", encoding="utf-8")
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
    warning = f"warning: less than {LEAST_KEPT:.0%} of the gain is confirmed: " * check.loses_gain()
    return [*lines, f"{warning}the final model has {_WEIGHTS[weights]}; {check.described()}"]


async def _write_and_check(
    trainer: TrainerClient, version: int, root: Path, staging: Path, mode: Any, dtype: str
) -> FinalCheck:
    await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
    await trainer.publish(version, mode, staging)
    if not (samples := kept_samples(root)):
        return FinalCheck(skipped="the run has kept no trajectories")
    return FinalCheck.of(await trainer.score_written(weights_folder(staging, version), samples), dtype)
