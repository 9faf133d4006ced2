"""What a search says of drafts and FP8 that it can price, but that the executor would refuse or not use."""

from dataclasses import replace

from libra.config._runnable.fp8 import fp8_keys, why_no_fp8
from libra.config._runnable.rules import refusal_warnings
from libra.config._runnable.speculation import check_draft_model
from libra.config._runnable.vllm import vllm_on_paper
from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.cost.serving._speculation import KEY, SpeculationConfig


def rollout_warnings(resolved: Resolved) -> list[str]:
    """Return the warnings about the experiment's drafts and FP8."""
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    drafts = draft_warnings(resolved) if speculation.enabled else unused_draft(speculation)
    return [*drafts, *fp8_warnings(resolved)]


def fp8_warnings(resolved: Resolved) -> list[str]:
    """Return why the executor would refuse the experiment's FP8 rollouts."""
    keys = fp8_keys(resolved.experiment)
    problem = fp8_problem(resolved) if keys else ""
    return refusal_warnings([UserError(f"fp8, but {problem}", key=keys[0])]) if problem else []


def unused_draft(speculation: SpeculationConfig) -> list[str]:
    """Return a warning if a trained draft is named but not switched on."""
    is_unused = speculation.is_trained and not speculation.enabled
    return [f"{KEY}: {speculation.method} is named, but nothing drafts until enabled is true"] * is_unused


def draft_warnings(resolved: Resolved) -> list[str]:
    """Return why the executor would refuse the draft once it is enabled. Its folder may be on another machine."""
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    speculation = replace(rollout.engine.speculation, enabled=True)
    if not (speculation.draft_model or resolved.executor.model_path):
        return []
    try:
        check_draft_model(speculation, experiment.model, rollout.max_model_len, on_paper=True)
    except UserError as error:
        return refusal_warnings([error])
    return []


def fp8_problem(resolved: Resolved) -> str:
    """Return why the executor could not sample this job with weights in FP8, with the fix, or ""."""
    if resolved.experiment.trainer.implementation != "libra" and not resolved.executor.model_path:
        return ""
    return why_no_fp8(resolved.experiment, resolved.executor, vllm_on_paper(resolved), "quantization")
