"""What a simulation says of drafts and FP8 that it can price, but that the executor would refuse or not use."""

from pathlib import Path
from typing import Any, Final

from libra.config._models.draft_files import draft_problem
from libra.config.resolve import Resolved
from libra.config.unchecked import value_at
from libra.cost.hardware import find_gpu
from libra.cost.serving._speculation import KEY, SpeculationConfig

_GRPO: Final = "executor.trainer.grpo"
_REFUSES: Final = "the executor would refuse this"


def rollout_warnings(resolved: Resolved) -> list[str]:
    """Return the warnings about the experiment's drafts and FP8."""
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    drafts = draft_warnings(resolved) if speculation.enabled else unused_draft(speculation)
    return [*drafts, *fp8_warnings(resolved)]


def fp8_warnings(resolved: Resolved) -> list[str]:
    """Return why the executor would refuse the experiment's FP8 rollouts."""
    engine = resolved.experiment.heterogeneous_rollout.engine
    if "fp8" in (engine.quantization, engine.kv_cache_dtype) and (problem := fp8_problem(resolved)):
        return [f"{_REFUSES}: the rollouts are in FP8, but {problem}"]
    return []


def unused_draft(speculation: SpeculationConfig) -> list[str]:
    """Return a warning if a trained draft is named but not switched on."""
    is_unused = speculation.is_trained and not speculation.enabled
    return [f"{KEY}: {speculation.method} is named, but nothing drafts until enabled is true"] * is_unused


def draft_warnings(resolved: Resolved) -> list[str]:
    """Return why the executor would refuse the draft once it is enabled. Its folder may be on another machine."""
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    speculation, problem = rollout.engine.speculation, ""
    if speculation.draft_model and (draft := Path(speculation.draft_model)).exists():
        problem = draft_problem(draft, experiment.model, rollout.max_model_len)
    elif speculation.method == "eagle3" and not speculation.draft_model and _names_model(resolved):
        problem = "is missing; name the folder of an EAGLE-3 draft of this model"
    return [f"{_REFUSES}: {KEY}.draft_model: {problem}"] * bool(problem)


def fp8_problem(resolved: Resolved) -> str:
    """Return why the executor could not sample this job in FP8, with the fix, or ""."""
    experiment, document = resolved.experiment, resolved.document
    if experiment.trainer.implementation != "libra" and not _names_model(resolved):
        return ""
    if not (gpu := find_gpu(experiment.hardware_config)).peak_fp8_flops and gpu.name != "CPU":
        return f"{gpu.name} has no FP8 units; use bfloat16, or correct hardware_config"
    grpo: Any = value_at(document, _GRPO) or {}
    sampling: Any = value_at(document, "executor.sampling") or {}
    if sampling.get("top_p", 1) != 1 or sampling.get("top_k"):
        return f"top_p and top_k exclude its importance weights; leave them out, and give {_GRPO} an importance_cap"
    if grpo.get("importance_cap", 1) is None or grpo.get("recompute_logprobs") is False:
        return f"no importance weights correct for it; give {_GRPO} an importance_cap and recompute_logprobs: true"
    return ""


def _names_model(resolved: Resolved) -> bool:
    return bool(value_at(resolved.document, "executor.model_path"))
