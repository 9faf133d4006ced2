"""Finds the first GPU placement that fits.

If none fits, the error is phrased in terms of the user's config, since the user never saw the candidates.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from libra.config.schema import ClusterConfig
from libra.config.unchecked import origin_at
from libra.core.error_parts import Place, Subject
from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.cost.lora import LoraConfig
from libra.cost.memory_plan import with_offloaded_optimizer
from libra.cost.training.layout_search import choose_layout
from libra.cost.training.memory import AUTO_MEMORY_SHARE
from libra.job.placing.candidates import SEQUENCES, Settings, candidates, fitting, on_cluster
from libra.job.runnable.trainer import check_trainable
from libra.job.spec.spec import INSTANCES, Spec

_SUGGESTED_GPU_COUNTS: Final = (2, 4, 8, 16, 32, 64)
"""The GPU counts that an error may suggest if the job does not fit, with up to 8 per node."""
_PLACEMENT_ERROR_KEYS: Final = re.compile(rf"train_gpus|trainer|cluster|{INSTANCES}|{SEQUENCES}|.*buckets")
"""A pattern for the config keys whose errors are caused by the GPU placement itself."""


def first_fitting(spec: Spec) -> Settings:
    """Return the first GPU placement that fits. Raises UserError if none does."""
    refused: list[tuple[Settings, UserError]] = []
    for settings in candidates(spec):
        try:
            fitting(spec, settings)
            return settings
        except UserError as error:
            refused.append((settings, error))
    raise _user_config_error(spec, [error for _, error in refused]) or _no_fit_error(spec, refused)


def _user_config_error(spec: Spec, errors: Sequence[UserError]) -> UserError | None:
    """Return the most common of `errors` that the user's own settings caused, or None.

    Errors caused by a GPU placement that Libra was trying out are ignored.
    """
    own = [
        error
        for error in errors
        if not _PLACEMENT_ERROR_KEYS.fullmatch(error.key)
        or (error.key == INSTANCES and spec.instances is not None)
    ]
    counts = Counter(map(str, own))
    return max(own, key=lambda error: counts[str(error)], default=None)


def _no_fit_error(spec: Spec, refused: Sequence[tuple[Settings, UserError]]) -> UserError:
    """Return an error that explains why even the largest placement fails, and what would fix that."""
    cluster = spec.cluster
    if not refused and (given := spec.train_gpus):
        return UserError(
            f"{given} leaves no placement on the cluster's {cluster.num_gpus} GPUs",
            place=origin_at(spec.document, "train_gpus"),
            key="train_gpus",
            fix="give fewer, or leave it out",
        )
    if not refused:
        return UserError(
            "has too few GPUs for a trainer beside the replicas",
            place=origin_at(spec.document, "cluster"),
            key="cluster",
            fix="add GPUs, or set colocate: true",
        )
    _, error = max(reversed(refused), key=lambda each: _roominess(*each))
    _require_trainable_precision(spec)
    ways = " or ".join(_fit_suggestions(spec, cluster))
    if error.key == SEQUENCES:
        return UserError(error.statement, fix=f"the job would fit {ways}" if ways else error.fix)
    cause = "".join(str(part) for part in error.statement if not isinstance(part, Place | Subject))
    cause, _, advice = cause.removeprefix(": ").partition("; ")
    advice = advice or "".join(map(str, error.fix))
    if advice.startswith("use a larger tp"):  # No larger TP size is left to try.
        advice = "add GPUs, or use a smaller model"
    if ways:
        advice = f"the job would fit {ways}" + (f"; or {advice}" if "works, with" in advice else "")
    problem = f"no placement fits on {cluster.num_gpus} GPUs, not even the roomiest: {cause}"
    return UserError(problem, place=spec.document.source, fix=advice)


def _roominess(settings: Settings, error: UserError) -> tuple[int, bool, int]:
    """Return a refused placement's trainer GPU count, whether its replicas were accepted, and their least TP size."""
    least_tp = min((each["tp"] for each in settings.get(INSTANCES, ())), default=0)
    return settings["train_gpus"], error.key != INSTANCES, least_tp


def _require_trainable_precision(spec: Spec) -> None:
    """Raise UserError if the model to train is quantized, since more GPUs would not help."""
    if spec.executor.model_path:
        check_trainable(find_model(spec.experiment.model_arch_config or ""), fsdp=True)


def _fit_suggestions(spec: Spec, cluster: ClusterConfig) -> Iterator[str]:
    """Yield suggestions (more GPUs, or LoRA) that would each make the job fit with memory to spare."""
    if spec.is_on_cpu:
        return
    for count in (each for each in _SUGGESTED_GPU_COUNTS if each > cluster.num_gpus):
        larger = ClusterConfig(-(-count // 8), min(count, 8))
        if _fits_with_room(on_cluster(spec, larger)):
            yield f"on {count} such GPUs"
            break
    with_lora = spec.copy()
    with_lora.experiment.trainer.lora, with_lora.experiment.trainer.fsdp = LoraConfig(rank=16), True
    if spec.experiment.trainer.lora is None and _fits_with_room(with_lora):
        yield "with trainer: {lora: {rank: 16}}"


def _fits_with_room(spec: Spec) -> bool:
    for settings in candidates(spec):
        with suppress(UserError):
            experiment = fitting(spec, settings).experiment
            pool = experiment.trainer_pool
            smaller = replace(pool, gpu=replace(pool.gpu, memory_gib=AUTO_MEMORY_SHARE * pool.gpu.memory_gib))
            trainer = (
                with_offloaded_optimizer(experiment.trainer) if experiment.colocate else experiment.trainer
            )
            choose_layout(trainer, experiment.model, smaller, "trainer")
            return True
    return False
