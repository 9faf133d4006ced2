"""Warnings about engine settings that are valid but do not have the expected effect."""

from pathlib import Path
from typing import Final

from executor.startup.checks.memory import Verdict
from executor.startup.plan import RunPlan
from executor.startup.pointless import lost_updates
from libra.cost.model_config import ModelConfig
from libra.job.findings.fast_rollouts import unused_draft
from libra.job.runnable.fp8 import rounding_warnings
from libra.job.runnable.vllm import Device

_LAYERS: Final = "eagle_aux_hidden_state_layer_ids"


def check_engine_settings(plan: RunPlan) -> list[Verdict]:
    """Return warnings about the engines' speculative decoding and numerical precision."""
    speculation = plan.resolved.experiment.heterogeneous_rollout.engine.speculation
    lines = (*unused_draft(speculation), *_ignored_layers(plan), *rounding_warnings(plan.config))
    verdicts = [Verdict("engines", "warning", line) for line in lines]
    if problem := lost_updates(plan.trainer, plan.engine_dtype):
        verdicts.append(Verdict("precision", "warning", problem))
    return verdicts


def _ignored_layers(plan: RunPlan) -> list[str]:
    """Warn if vLLM may give an EAGLE-3 draft model the hidden states of the wrong target layers.

    The draft expects the layers that it was trained on.
    """
    speculation, installed = plan.resolved.experiment.heterogeneous_rollout.engine.speculation, plan.installed
    file = Path(speculation.draft_model, "config.json")
    if not (speculation.enabled and speculation.draft_model and file.is_file()):
        return []
    if installed is None or installed.device is Device.CPU or not installed.is_before(0, 32):
        return []
    draft = ModelConfig.read(file.parent).fields
    nested, depth = draft.get("eagle_config"), plan.shape.priced.num_layers
    layers = nested.get(_LAYERS) if isinstance(nested, dict) else None
    if draft.get(_LAYERS) or layers in (None, [2, depth // 2, depth - 3]):  # That list is vLLM's default.
        return []
    return [
        f"vllm {installed.version} may ignore {_LAYERS} under eagle_config in {file}, and then accepts fewer "
        "drafts; copy that key to the top level"
    ]
