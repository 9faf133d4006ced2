"""Identifies the weights that a run starts from, which are also its KL reference. Loads no torch."""

from pathlib import Path

from executor.trainer._models.any_family import digest_of_tensors
from executor.trainer._models.shape import shard_names
from libra.core._parts import ANOTHER_OUT
from libra.core.errors import UserError


def base_digest(model: Path) -> str:
    """Return a digest of the weights in a model's folder, or "" while some are still to be downloaded."""
    files = [model / name for name in shard_names(model)]
    return digest_of_tensors(files) if all(map(Path.exists, files)) else ""


def check_base(checkpoint: Path, stored: str | None, found: str, model: str | Path) -> None:
    """Raise UserError if the checkpoint's digest and that of the model are both known, and differ."""
    if stored and found and stored != found:
        raise UserError(
            f"{checkpoint}: was trained from other weights than {model} holds",
            fix=("restore that model, or ", ANOTHER_OUT),
        )
