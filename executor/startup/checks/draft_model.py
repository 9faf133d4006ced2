"""File-based checks that a speculative decoding draft model matches the target model."""

from pathlib import Path

from executor.trainer.models.shape import shard_names, weight_files
from libra.core.errors import UserError
from libra.cost.families import has_mtp_head, text_part
from libra.cost.hardware import Model
from libra.cost.model_config import ModelConfig
from libra.cost.serving.speculation import KEY, SpeculationConfig
from libra.job.runnable.speculation import check_draft_model


def check_draft(
    speculation: SpeculationConfig, model: Model, folder: Path, max_model_len: int, *, on_paper: bool
) -> None:
    """Raise UserError unless speculative decoding's draft model suits the target model in `folder`.

    Args:
        on_paper: Tolerate missing files, which may be on another machine.
    """
    check_draft_model(speculation, model, max_model_len, on_paper=on_paper)
    if speculation.enabled and speculation.method == "mtp" and (folder / "config.json").is_file():
        _check_head(model, folder)


def _check_head(model: Model, folder: Path) -> None:
    if not has_mtp_head(text_part(ModelConfig.read(folder))):
        raise UserError(
            f"mtp, but {folder} has no multi-token prediction head; use eagle3", key=f"{KEY}.method"
        )
    if not all((folder / name).exists() for name in shard_names(folder)) and not any(
        folder.glob("*.index.json")
    ):
        return  # The weights have not been downloaded from the hub yet.
    if not any("mtp." in name or f"layers.{model.num_layers}." in name for name in weight_files(folder)):
        raise UserError(
            f"mtp, but the weights in {folder} lack the head that its config.json names, as after saving with "
            "transformers; use the original release, or eagle3",
            key=f"{KEY}.method",
        )
