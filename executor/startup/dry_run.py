"""Placeholders for a run's weights, engines and data, so that its plan can be checked on any machine."""

import importlib.util
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from executor.monitoring.held_out import Splits
from executor.startup.model_source import ModelSource
from executor.startup.tasks import Tasks, by_source, find_tasks, mixed_tasks
from executor.tasks.environments.base import Environment, TurnRules
from executor.trainer.models.shape import ModelShape, layered_shape, shape_from, shape_with
from libra.config.executor.block import ExecutorConfig
from libra.config.model_files import cached_snapshot
from libra.cost.hardware import Model, catalogue_name_of_hub_id, find_model
from libra.cost.model_config import ModelConfig, is_hub_id
from libra.job.resolved import Resolved
from libra.job.runnable.trainer import check_trainable
from libra.workloads.environment import EnvironmentWorkload


def local_source(resolved: Resolved) -> ModelSource | None:
    """Return the local folder or cached Hub snapshot with the model's `config.json`, or None.

    This makes no network requests.
    """
    name = resolved.private["executor"].model_path
    base = resolved.document.folder_of(("executor", "model_path"))
    if not is_hub_id(name, base):
        return ModelSource((base / name).resolve()) if (base / name / "config.json").is_file() else None
    if importlib.util.find_spec("huggingface_hub") is None:
        return None
    repo_id, _, revision = name.partition("@")
    try:
        cached = cached_snapshot(repo_id, revision or None)
    except ValueError:  # Not a valid Hub id.
        return None
    return ModelSource(cached.resolve(), repo_id) if cached else None


def model_on_paper(resolved: Resolved) -> tuple[ModelSource, ModelShape]:
    """Return the model's location and architecture without needing its weights.

    The architecture comes from a local `config.json`, else Libra's list of known models, else the
    `model_arch_config` setting.

    Raises:
        UserError: If the model is unknown or unsupported.
    """
    fsdp = resolved.experiment.trainer.fsdp
    if (source := local_source(resolved)) is not None:
        return source, shape_from(ModelConfig.read(source.folder).fields, source.folder, fsdp=fsdp)
    experiment, name = resolved.experiment, resolved.private["executor"].model_path
    on_hub = is_hub_id(name, resolved.document.folder_of(("executor", "model_path")))
    known = catalogue_name_of_hub_id(name) if on_hub else None
    model = find_model(known or experiment.model_arch_config)
    return ModelSource(Path(name)), _shape_of(model, experiment.heterogeneous_rollout.max_model_len, fsdp)


def _shape_of(model: Model, max_length_tokens: int, fsdp: bool) -> ModelShape:
    """Convert the cost model's `Model` to a `ModelShape`, with dummy values for fields that planning ignores."""
    check_trainable(model, fsdp=fsdp)
    if fsdp:
        return layered_shape(model, max_length_tokens)
    return shape_with(
        model,
        normalize_expert_weights=True,
        rope_theta=1e6,
        norm_epsilon=1e-6,
        max_length_tokens=max_length_tokens,
    )


def tasks_on_paper(resolved: Resolved) -> Tasks:
    """Return placeholder tasks for a dry run, without loading data or user code.

    With `executor.playback`, the real tasks are loaded instead.

    Raises:
        UserError: If a built-in environment's settings are invalid.
    """
    config: ExecutorConfig = resolved.private["executor"]
    workload = resolved.experiment.workload
    if resolved.spec.mix and not config.playback:
        return mixed_tasks(by_source(resolved.sources(), tasks_on_paper))
    if config.playback or not isinstance(workload, EnvironmentWorkload):
        return find_tasks(resolved)()
    kind = str(workload.environment.get("kind"))
    if ":" not in kind:
        find_tasks(resolved)
    return Tasks(
        workload, cast(Environment, SimpleNamespace(tasks=(), turn_rules=TurnRules())), kind, Splits()
    )
