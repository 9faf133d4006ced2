"""Selects Megatron or FSDP for the model, builds the matching vLLM flags, and checks compatibility."""

from pathlib import Path

from executor.engines.vllm_plugins.adapter import adapter_flags
from executor.storage.run_folder import CHECKPOINTS
from executor.trainer.models.shape import ModelShape, shape_from
from executor.trainer.resuming import check_resumable
from libra.config.executor.engines import EnginesConfig
from libra.config.executor.trainer import TrainerConfig
from libra.config.unchecked import origin_at
from libra.core.error_parts import Key
from libra.core.errors import UserError
from libra.cost.lora import target_names
from libra.cost.model_config import ModelConfig
from libra.job.choices import EVERY_KIND
from libra.job.resolved import Resolved
from libra.job.runnable.vllm import Installed


def with_backend_for(resolved: Resolved, folder: Path) -> Resolved:
    """Return the config with `trainer.fsdp` set if Megatron does not support the model in `folder`.

    Raises:
        UserError: If the model or config does not work with FSDP.
    """
    if resolved.experiment.trainer.fsdp or not (folder / "config.json").is_file():
        return resolved
    config = ModelConfig.read(folder)
    if not config.is_other_family:
        return resolved
    shape_from(config.fields, folder, fsdp=True)
    try:
        origin = origin_at(resolved.document, "executor.model_path")
        return resolved.vary({"trainer.fsdp": True}, origin, keeps=EVERY_KIND)
    except UserError as error:
        raise UserError(
            (error, f" (only the FSDP backend trains {config.fields['architectures'][0]})")
        ) from None


def described_backend(trainer: TrainerConfig, shape: ModelShape) -> str:
    """Return a one-line status message about the FSDP backend, or "" if Megatron is used."""
    if not trainer.fsdp:
        return ""
    line, model = "training with transformers and FSDP2", shape.priced.with_lora(trainer.lora)
    if model.caveat:
        return f"{line}; Libra does not list this model's family, so its sizes and costs are approximate"
    if trainer.lora:
        line += f": a LoRA adapter of rank {trainer.lora.rank} with {model.adapter_params:,} parameters"
        return f"{line}, starting from {trainer.lora.adapter_path}" if trainer.lora.adapter_path else line
    return f"{line}, since Megatron's backend lacks this model's family" if model.layers else line


def engine_flags(trainer: TrainerConfig, shape: ModelShape) -> tuple[str, ...]:
    """Return the vLLM flags needed to serve the model or LoRA adapter that this trainer trains."""
    flags = ("--language-model-only",) * trainer.fsdp + ("--trust-remote-code",) * trainer.trust_remote_code
    if trainer.lora is None:
        return flags
    targets = trainer.lora.target_modules or target_names(layer for layer, _ in shape.priced.kinds)
    return flags + adapter_flags(trainer.lora, targets)


def check_backend(
    trainer: TrainerConfig,
    shape: ModelShape,
    engines: EnginesConfig,
    installed: Installed | None,
    model: Path,
    resumes: Path | None,
) -> None:
    """Reject a model whose weights vLLM cannot reload, or a checkpoint that the trainer cannot resume."""
    if not trainer.lora and (model / "config.json").is_file() and _is_gpt_oss(model):
        raise UserError(
            f"model {model}: vLLM keeps gpt-oss's old experts and attention sinks when it reloads weights, so "
            "only an adapter can be trained",
            fix=("set ", Key("trainer.lora")),
        )
    saved = sorted((resumes / CHECKPOINTS).glob("step-*[0-9]/trainer/trainer.json")) if resumes else []
    # Without local weights, the trainer runs this check after the download.
    if saved and any(model.glob("*.safetensors")):
        check_resumable(saved[-1].parent, trainer, model)


def _is_gpt_oss(model: Path) -> bool:
    return ModelConfig.read(model).fields.get("model_type") == "gpt_oss"
