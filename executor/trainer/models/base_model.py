"""Fingerprints of a run's initial weights, which are also its KL reference. Does not import torch."""

from pathlib import Path

from executor.trainer.models.any_family import digest_of_tensors
from executor.trainer.models.shape import shard_names
from libra.core.error_parts import ANOTHER_OUT
from libra.core.errors import UserError


def base_digest(model: Path) -> str:
    """Return a hash of a model folder's weights, or "" if some are not downloaded yet."""
    files = [model / name for name in shard_names(model)]
    return digest_of_tensors(files) if all(map(Path.exists, files)) else ""


def check_base(checkpoint: Path, stored: str | None, found: str, model: str | Path) -> None:
    """Raise `UserError` if the checkpoint was trained from different base weights than `model`.

    The check is skipped if either digest is unknown.
    """
    if stored and found and stored != found:
        raise UserError(
            f"{checkpoint}: was trained from other weights than {model} holds",
            fix=("restore that model, or ", ANOTHER_OUT),
        )
