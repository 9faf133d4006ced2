"""Selects Megatron or FSDP for the model, and builds the trainer's config and the matching vLLM flags."""

from dataclasses import replace
from math import prod
from pathlib import Path

from executor.engines.vllm_plugins.adapter import adapter_flags
from executor.storage.run_folder import CHECKPOINTS
from executor.trainer.checkpoint_metadata import check_resumable
from executor.trainer.models.shape import ModelShape, shape_from
from executor.trainer.spec import check_trainer
from libra.config.executor.trainer import TrainerConfig
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.errors import Key, UserError
from libra.core.events import LAYOUT
from libra.cost.layers import target_names
from libra.cost.memory_plan import MemoryPlan
from libra.cost.model_config import ModelConfig
from libra.cost.training.memory import fit_recompute
from libra.job.choices import EVERY_KIND
from libra.job.deriving.executor_block import with_shared_settings
from libra.job.resolved import Resolved
from libra.job.runnable.fast_rollouts import as_served

_KEYS = {"etp": "expert_tensor_parallel_size", "micro_batch_tokens": "micro_batch_tokens"}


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
    line, model = "training with transformers and FSDP2", shape.modelled.with_lora(trainer.lora)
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
    targets = trainer.lora.target_modules or target_names(layer for layer, _ in shape.modelled.kinds)
    return flags + adapter_flags(trainer.lora, targets)


def check_backend(trainer: TrainerConfig, model: Path, resumes: Path | None) -> None:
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


def _memory_plan(
    experiment: ExperimentConfig, shape: ModelShape, planned: tuple[int, ...], num_gpus: int, gpu_gib: float
) -> MemoryPlan:
    shared = experiment.trainer
    if planned:
        num_gpus, sizes = prod(planned[:4]), dict(zip(LAYOUT, planned, strict=True))
        shared = replace(shared, **{_KEYS.get(name, f"train_{name}_size"): sizes[name] for name in sizes})
    model = as_served(shape.modelled, experiment).with_lora(shared.lora)
    pool = experiment.trainer_pool
    gpu = replace(pool.gpu, memory_gib=gpu_gib or pool.gpu.memory_gib)
    pool = replace(pool, gpu=gpu, num_gpus=num_gpus or pool.num_gpus)
    plan = experiment.memory_plan(shared, model, pool)
    return replace(plan, layout=fit_recompute(pool.gpu, model, plan.layout))


def plan_trainer(
    own: TrainerConfig,
    experiment: ExperimentConfig,
    shape: ModelShape,
    planned: tuple[int, ...] = (),
    num_gpus: int = 0,
    gpu_gib: float = 0.0,
) -> tuple[TrainerConfig, MemoryPlan]:
    """Return the trainer config `own` with the experiment's settings and layout applied, and its GPU memory plan.

    If set, `planned` (a parallel layout), `num_gpus` and `gpu_gib` (memory per GPU) override the experiment's.
    """
    memory = _memory_plan(experiment, shape, planned, num_gpus, gpu_gib)
    layout, longest = memory.layout, experiment.heterogeneous_rollout.max_model_len
    trainer = replace(
        with_shared_settings(own, experiment),
        train_tp_size=layout.tp,
        train_pp_size=layout.pp,
        train_cp_size=layout.cp,
        train_dp_size=layout.dp,
        train_ep_size=layout.ep,
        sequence_parallel=layout.sequence_parallel and layout.tp > 1,
        micro_batch_tokens=layout.micro_batch_tokens,
        logits_chunk_tokens=layout.logits_chunk_tokens,
        recompute=layout.recompute,
        recompute_layers=layout.recompute_layers,
        seed=experiment.seed,
    )
    steps = trainer.decay_steps(trainer.optimizer.lr_decay_steps, experiment.total_steps)
    optimizer = replace(
        trainer.optimizer,
        lr_decay_steps=steps,
        optimizer_cpu_offload=layout.optimizer_offload_fraction > 0,
        optimizer_offload_fraction=layout.optimizer_offload_fraction,
    )
    trainer = replace(trainer, optimizer=optimizer)
    check_trainer(
        trainer,
        layout.num_gpus,
        shape,
        num_trajectories=experiment.batch_size,
        group_size=experiment.n_samples,
        max_length_tokens=longest,
    )
    return replace(trainer, max_seq_length_tokens=longest), memory
