"""Warnings about speculative decoding and FP8 settings that the executor would reject or ignore.

The simulator accepts such settings, so a search for the fastest setup reports these warnings.
"""

from dataclasses import replace

from libra.core.errors import UserError
from libra.cost.serving.speculation import KEY, SpeculationConfig
from libra.job.resolved import Resolved
from libra.job.runnable.fp8 import fp8_keys, why_no_fp8
from libra.job.runnable.rules import refusal_warnings
from libra.job.runnable.speculation import check_draft_model
from libra.job.runnable.vllm import vllm_on_paper


def rollout_warnings(resolved: Resolved) -> list[str]:
    """Return the warnings about the experiment's speculative decoding and FP8 settings."""
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    drafts = draft_warnings(resolved) if speculation.enabled else unused_draft(speculation)
    return [*drafts, *fp8_warnings(resolved)]


def fp8_warnings(resolved: Resolved) -> list[str]:
    """Return a warning if the executor would reject the experiment's FP8 rollout settings."""
    keys = fp8_keys(resolved.experiment)
    problem = fp8_problem(resolved) if keys else ""
    return refusal_warnings([UserError(f"fp8, but {problem}", key=keys[0])]) if problem else []


def unused_draft(speculation: SpeculationConfig) -> list[str]:
    """Return a warning if a trained draft model is configured but speculative decoding is disabled."""
    is_unused = speculation.is_trained and not speculation.enabled
    return [f"{KEY}: {speculation.method} is named, but nothing drafts until enabled is true"] * is_unused


def draft_warnings(resolved: Resolved) -> list[str]:
    """Return a warning if the executor would reject the draft model once speculative decoding is on.

    A missing model folder is accepted, since the job may run on another machine.
    """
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
    """Return why the executor cannot run this job's rollouts with FP8 weights and how to fix it, or ""."""
    if resolved.experiment.trainer.implementation != "libra" and not resolved.executor.model_path:
        return ""
    return why_no_fp8(resolved.experiment, resolved.executor, vllm_on_paper(resolved), "quantization")
