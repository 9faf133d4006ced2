"""Checks that vLLM supports a job's speculative decoding settings and still samples from the policy."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from libra.config.executor.block import ExecutorConfig
from libra.config.models.draft_files import draft_problem
from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.hardware import Model
from libra.cost.serving.speculation import KEY, SpeculationConfig
from libra.job.runnable.vllm import (
    SPECULATIVE_FLAG,
    VLLM_RANGE,
    Device,
    Installed,
    has_own_worker_extension,
)

_EXTRA_ARGS: Final = "executor.engines.extra_args"
_FULL_SUPPORT_VERSION: Final = (0, 32)
"""The first vLLM release with full speculative decoding support. Every method can vary its draft length by
batch size on a GPU, and drafted tokens after a stop string are discarded.
"""
_INEXACT: Final = re.compile(
    r"""rejection.sample.method["':= ]+(?!standard|block)(\w+)|(synthetic).acceptance"""
)


def proposer_of(installed: Installed) -> Literal["ngram", "ngram_gpu"]:
    """Return the n-gram speculative decoding method to use with this vLLM build.

    Only this method behaves as the simulator models it.
    """
    return "ngram_gpu" if drafts_fully(installed) and installed.device is Device.CUDA else "ngram"


def drafts_fully(installed: Installed) -> bool:
    """Return whether this vLLM has all the speculative decoding features that Libra uses.

    An unknown version is assumed to have them.
    """
    return (installed.release or _FULL_SUPPORT_VERSION) >= _FULL_SUPPORT_VERSION


def check_speculation(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, stop: Sequence[str]
) -> None:
    """Raise UserError if the speculative decoding settings are unsupported or would bias sampling.

    Args:
        installed: None for external engines.
        stop: The strings that end a turn.
    """
    speculation = experiment.heterogeneous_rollout.engine.speculation
    extra_args = [arg.replace("_", "-") for arg in config.engines.extra_args]
    if inexact := _INEXACT.search(" ".join(extra_args)):
        raise UserError(
            f"{inexact[1] or inexact[2]} rejection sampling accepts tokens that the policy did not sample, so "
            f"the gradient would be wrong; leave it out, and use {KEY}",
            key=_EXTRA_ARGS,
        )
    if not speculation.enabled:
        return
    if installed is None:
        raise UserError(
            "Libra does not start these engines; set it to false, and give them --speculative-config yourself",
            key=f"{KEY}.enabled",
        )
    for arg in extra_args:
        if SPECULATIVE_FLAG.match(arg):
            raise UserError(f"{re.split('[=. ]', arg)[0]} is set by {KEY}; leave it out", key=_EXTRA_ARGS)
    vllm = f"{installed.package} {installed.version}".strip()
    offered = proposer_of(installed)
    if speculation.is_trained and has_own_worker_extension(config.engines):
        raise UserError(
            f"--worker-extension-cls replaces the extension that keeps the {speculation.method} draft while an "
            "engine sleeps; leave it out",
            key=_EXTRA_ARGS,
        )
    if not speculation.is_trained and speculation.method != offered:
        lacks = (
            "drafts n-grams on the GPU only"
            if offered == "ngram_gpu"
            else "cannot draft by batch size on a GPU"
        )
        raise UserError(f"{speculation.method}, but {vllm} {lacks}; set {offered}", key=f"{KEY}.method")
    if speculation.method == "ngram" and "--async-scheduling" in extra_args:
        raise UserError(
            f"--async-scheduling does not work with {KEY}.method: ngram; leave it out", key=_EXTRA_ARGS
        )
    if not drafts_fully(installed) and (stop or config.trainer.routing_replay):
        cause = (
            f"keeps drafted tokens after the stop string {stop[0]!r}, which would be trained on"
            if stop
            else "is not known to return the right experts of drafted tokens for routing_replay"
        )
        raise UserError(f"{vllm} {cause}; use vLLM 0.32 or later, or set it to false", key=f"{KEY}.enabled")
    if speculation.group_drafts:
        _check_group_drafts(config, installed)


def _check_group_drafts(config: ExecutorConfig, installed: Installed) -> None:
    # Simulations and `check --plan-only` do not know the vLLM version, so only a real launch can reject it.
    if installed.version and not (installed.is_tested and drafts_fully(installed)):
        versions = " to ".join(f"{major}.{minor}" for major, minor in (_FULL_SUPPORT_VERSION, VLLM_RANGE[1]))
        raise UserError(
            f"extends the proposers of vLLM {versions}, but this is {installed.package} {installed.version}; "
            "use one of those, or set it to false",
            key=f"{KEY}.group_drafts",
        )
    if has_own_worker_extension(config.engines):
        raise UserError(
            f"--worker-extension-cls replaces the extension that {KEY}.group_drafts needs; leave it out, or "
            "set that to false",
            key=_EXTRA_ARGS,
        )


def check_draft_model(
    speculation: SpeculationConfig, model: Model, max_model_len: int, *, on_paper: bool
) -> None:
    """Raise UserError if EAGLE-3 is enabled but its draft model is missing or does not match the model.

    Args:
        on_paper: Accept a nonexistent draft folder, since it may be on another machine.
    """
    if not (speculation.enabled and speculation.method == "eagle3"):
        return
    if not speculation.draft_model:
        raise UserError(
            "is missing; name the folder of an EAGLE-3 draft of this model", key=f"{KEY}.draft_model"
        )
    draft = Path(speculation.draft_model)
    if (draft.exists() or not on_paper) and (problem := draft_problem(draft, model, max_model_len)):
        raise UserError(problem, key=f"{KEY}.draft_model")
