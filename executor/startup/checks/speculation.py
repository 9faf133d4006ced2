"""Selection of speculative decoding draft lengths, and checks that a draft model matches the target model."""

from dataclasses import replace
from pathlib import Path
from typing import Final

from executor.trainer.models.shape import shard_names, weight_files
from libra.config.reading.tree import Document, Origin
from libra.config.schema import EngineConfig, ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.cost.families import has_mtp_head, text_part
from libra.cost.hardware import Model
from libra.cost.model_config import ModelConfig
from libra.cost.serving.speculation import KEY, SpeculationConfig, schedule_of, step_ratio
from libra.cost.serving.step_time import ReplicaCost
from libra.job.choices import EVERY_KIND
from libra.job.resolved import Resolved
from libra.job.runnable.fast_rollouts import check_draft_model, drafts_fully
from libra.job.runnable.vllm import Device, Installed

_LENGTHS: Final = f"{KEY}.num_speculative_tokens_per_batch_size"
_ONE_LENGTH: Final = Origin("the fastest single length, since vLLM before 0.32 takes no more")


def with_lengths_for(resolved: Resolved, installed: Installed | None, model: Model) -> Resolved:
    """Return the config with a single speculative draft length, if the installed vLLM requires that.

    Before 0.32, vLLM cannot capture a draft model's CUDA graphs if the draft length varies with batch size.
    The length that is predicted to be fastest is chosen.

    Raises:
        UserError: If several lengths are configured for a dense model. Most other models use vLLM's older
            model runner, which supports several.
    """
    engine = resolved.experiment.heterogeneous_rollout.engine
    speculation, most = engine.speculation, engine.max_num_seqs
    if not (speculation.enabled and speculation.is_trained) or engine.enforce_eager:
        return resolved
    if installed is None or installed.device is Device.CPU or drafts_fully(installed):
        return resolved
    # Before 0.32, vLLM sizes the draft's CUDA graphs by subtracting the longest length from each other one.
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
        choices.append(resolved.vary({_LENGTHS: [[1, most, length]]}, _ONE_LENGTH, keeps=EVERY_KIND))
    return min(choices, key=lambda each: _draining_s(each.experiment))


def _draining_s(experiment: ExperimentConfig) -> float:
    """Return a cost for comparing speculative draft lengths: the predicted time per token, summed over batch sizes.

    The sum covers all replicas and every batch size up to the usual load, as batches shrink when requests finish.
    """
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
    """Return the engine config with the speculative draft lengths that the simulator uses for this TP size."""
    engine = experiment.heterogeneous_rollout.engine
    if not engine.speculation.enabled:
        return engine
    rows = tuple(schedule_of(_cost_of(experiment, tp)))
    return replace(
        engine, speculation=replace(engine.speculation, num_speculative_tokens_per_batch_size=rows)
    )


def described(experiment: ExperimentConfig, document: Document | None = None) -> list[str]:
    """Return the `check` command's lines that show the speculative draft lengths for each TP size.

    The raw config `document` is used to report how the lengths were chosen.
    """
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
    # Possible only with --plan-only.
    if speculation.draft_model and not Path(speculation.draft_model).exists():
        lines.append(
            f"speculation  {speculation.draft_model} is no folder here, so the draft was not checked"
        )
    for tp in sorted(set(rollout.tp_list())):
        rows = engine_of(experiment, tp).speculation.num_speculative_tokens_per_batch_size
        lengths = ", ".join(f"{length} up to batch {last}" for _, last, length in rows)
        lines.append(f"speculation  {method} at TP {tp} drafts {lengths} ({basis})")
        lines.append(f"             {_describe_predicted_speedup(experiment, tp)}")
    return lines


def _describe_predicted_speedup(experiment: ExperimentConfig, tp: int) -> str:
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
        f"modelled at {speeds[best]:.2f} times the plain speed at batch {best}, and {speeds[worst]:.2f} times at "
        f"batch {worst}"
    )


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
