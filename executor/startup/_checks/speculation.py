"""Checks speculative decoding against the installed vLLM, and gives each engine the draft lengths that are priced."""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, Literal

from executor.config import ExecutorConfig, resolve_for_executor
from executor.engines.command import SPECULATIVE_FLAG, VLLM_RANGE, Device, Installed, has_own_worker_extension
from libra.config.document import Document
from libra.config.resolve import Resolved
from libra.config.schema import EngineConfig, ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.cost.hardware import Model
from libra.cost.serving._speculation import KEY, schedule_of, step_ratio
from libra.cost.serving.step_time import ReplicaCost

_EXTRA_ARGS: Final = "executor.engines.extra_args"
_COMPLETE_FROM: Final = (0, 32)
"""The earliest vLLM that drafts by batch size on a GPU with every method, and cuts a step at a stop string."""
_LENGTHS: Final = f"{KEY}.num_speculative_tokens_per_batch_size"
_ONE_LENGTH: Final = "the fastest single length, since vLLM before 0.32 takes no more"
_INEXACT: Final = re.compile(
    r"""rejection.sample.method["':= ]+(?!standard|block)(\w+)|(synthetic).acceptance"""
)


def proposer_of(installed: Installed) -> Literal["ngram", "ngram_gpu"]:
    """Return the one n-gram proposer that runs in this vLLM as the simulator prices it."""
    return "ngram_gpu" if _is_complete(installed) and installed.device is Device.CUDA else "ngram"


def _is_complete(installed: Installed) -> bool:
    return (installed.release or _COMPLETE_FROM) >= _COMPLETE_FROM


def check_speculation(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, stop: Sequence[str]
) -> None:
    """Raise UserError if this vLLM cannot speculate as asked, or would then sample something else.

    installed: None for external engines. stop: the strings that end a turn.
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
    vllm = f"{installed.package} {installed.version}"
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
    if not _is_complete(installed) and (stop or config.trainer.routing_replay):
        cause = (
            f"keeps drafted tokens after the stop string {stop[0]!r}, which would be trained on"
            if stop
            else "is not known to return the right experts of drafted tokens for routing_replay"
        )
        raise UserError(f"{vllm} {cause}; use vLLM 0.32 or later, or set it to false", key=f"{KEY}.enabled")
    if speculation.group_drafts:
        _check_group_drafts(config, installed)


def _check_group_drafts(config: ExecutorConfig, installed: Installed) -> None:
    if not (installed.is_tested and _is_complete(installed)):
        versions = " to ".join(f"{major}.{minor}" for major, minor in (_COMPLETE_FROM, VLLM_RANGE[1]))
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


def with_lengths_for(resolved: Resolved, installed: Installed | None, model: Model) -> Resolved:
    """Give a trained draft one length for all batches, where this vLLM cannot capture its graphs with several.

    Before 0.32, vLLM subtracts the longest length from each other one to size the draft's own CUDA graphs.
    Raises UserError if the experiment itself gives several for a dense model. Most others get vLLM's older model
    runner, which takes them.
    """
    engine = resolved.experiment.heterogeneous_rollout.engine
    speculation, most = engine.speculation, engine.max_num_seqs
    if not (speculation.enabled and speculation.is_trained) or engine.enforce_eager:
        return resolved
    if installed is None or installed.device is Device.CPU or _is_complete(installed):
        return resolved
    longest = max(1, min(speculation.longest, engine.max_num_batched_tokens // most - 1))
    if rows := speculation.num_speculative_tokens_per_batch_size:
        is_dense = not any(layer.ffn.num_experts or layer.mixer.kind == "linear" for layer, _ in model.kinds)
        if not is_dense or (
            rows[-1][1] >= most and all(length == speculation.longest for _, _, length in rows)
        ):
            return resolved
        raise UserError(
            f"{installed.package} {installed.version} cannot capture CUDA graphs of a draft whose length "
            f"changes with the batch; leave it out, set [[1, {most}, {longest}]], or use vLLM 0.32 or later",
            key=_LENGTHS,
        )
    choices: list[Resolved] = []
    for length in range(1, longest + 1):
        document = resolved.document.copy()
        document.replace(_LENGTHS, [[1, most, length]], _ONE_LENGTH)
        choices.append(resolve_for_executor(document))
    return min(choices, key=lambda each: _draining_s(each.experiment))


def _draining_s(experiment: ExperimentConfig) -> float:
    """Return the sum of a token's time at every batch size that the replicas pass through as they drain."""
    rollout = experiment.heterogeneous_rollout
    sizes, context_tokens = rollout.tp_list(), rollout.engine.speculation.acceptance.context_tokens
    usual = max(1, experiment.max_concurrent_rollouts // len(sizes))
    return sum(
        sizes.count(tp) * step.token_s(batch * context_tokens)
        for tp in set(sizes)
        for batch, step in enumerate(_cost_of(experiment, tp).draft_steps[1 : usual + 1], 1)
    )


def _cost_of(experiment: ExperimentConfig, tp: int) -> ReplicaCost:
    return experiment.rollout_costs(further=(tp,))[tp]


def engine_of(experiment: ExperimentConfig, tp: int) -> EngineConfig:
    """Return the engine settings with the draft lengths that the simulator gives a replica of this TP size."""
    engine = experiment.heterogeneous_rollout.engine
    if not engine.speculation.enabled:
        return engine
    rows = tuple(schedule_of(_cost_of(experiment, tp)))
    return replace(
        engine, speculation=replace(engine.speculation, num_speculative_tokens_per_batch_size=rows)
    )


def described(experiment: ExperimentConfig, document: Document | None = None) -> list[str]:
    """Return the lines of `check` that show the draft lengths of each TP size. document: tells who chose them."""
    rollout = experiment.heterogeneous_rollout
    speculation = rollout.engine.speculation
    if not speculation.enabled:
        return []
    measured = "measured" if speculation.acceptance.measured_on else "assumed"
    if speculation.is_trained and not speculation.acceptance.accepted_tokens:
        measured = "published"
    method = speculation.method + " with group drafts" * speculation.group_drafts
    basis = "as given" if speculation.num_speculative_tokens_per_batch_size else f"from {measured} acceptance"
    if document is not None and origin_at(document, _LENGTHS) == _ONE_LENGTH:
        basis = f"{_ONE_LENGTH}; from {measured} acceptance"
    lines: list[str] = []
    if speculation.draft_model and not Path(speculation.draft_model).exists():  # only with --plan-only
        lines.append(
            f"speculation  {speculation.draft_model} is no folder here, so the draft was not checked"
        )
    for tp in sorted(set(rollout.tp_list())):
        rows = engine_of(experiment, tp).speculation.num_speculative_tokens_per_batch_size
        lengths = ", ".join(f"{length} up to batch {last}" for _, last, length in rows)
        lines.append(f"speculation  {method} at TP {tp} drafts {lengths} ({basis})")
        lines.append(f"             {_priced_speed(experiment, tp)}")
    return lines


def _priced_speed(experiment: ExperimentConfig, tp: int) -> str:
    speculation, cost = experiment.heterogeneous_rollout.engine.speculation, _cost_of(experiment, tp)
    if speculation.method == "ngram_gpu":
        return "no published measurement supports the costs of ngram_gpu, so it may not pay"
    speeds = {
        batch: (1 + step.accepted) / step_ratio(cost, batch, speculation.acceptance.context_tokens)[0]
        for batch, step in enumerate(cost.draft_steps)
        if batch
    }
    best, worst = (pick(speeds, key=speeds.__getitem__) for pick in (max, min))
    return (
        f"priced at {speeds[best]:.2f} times the plain speed at batch {best}, and {speeds[worst]:.2f} times at "
        f"batch {worst}"
    )
