"""Describes a search's workload source, and varies a preset workload for sensitivity analysis."""

from dataclasses import asdict
from typing import Any, Final

from libra.config.schema import ExperimentConfig
from libra.workloads.mix import MixWorkload
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload

_FACTORS: Final = {"halved": 0.5, "doubled": 2.0}


def _simulated_workload(experiment: ExperimentConfig) -> tuple[Any, str]:
    """Return the config of the simulated workload, and its config key."""
    workload = experiment.workload
    return (
        (workload.simulated, "workload.simulated")
        if workload.kind == "environment"
        else (workload, "workload")
    )


def workload_source(experiment: ExperimentConfig) -> str:
    """Return a sentence naming the preset or file that provides the trajectory lengths."""
    workload, key = _simulated_workload(experiment)
    if isinstance(workload, MixWorkload):
        return f"those of the sources {', '.join(workload.sources)}"
    if isinstance(workload, PresetWorkload):
        return f"assumed from the preset {workload.preset}; give your own rollouts in {key}"
    return f"read from {workload.path}"


def workload_variants(experiment: ExperimentConfig) -> dict[str, dict[str, Any]]:
    """Return named overrides that halve or double a preset's lengths, tool times or start times.

    A recorded workload has no variants.
    """
    workload, key = _simulated_workload(experiment)
    if not isinstance(workload, PresetWorkload):
        return {}
    preset, drift = load_preset(workload.preset), workload.drift
    scaled = {"lengths": {"length_scale": workload.length_scale}}
    if drift is not None and drift.to_mean_tokens is not None:
        scaled["lengths"] = {f"drift.{name}": mean for name, mean in asdict(drift).items() if "mean" in name}
    if any(tool.latency_s.maximum > 0 for tool in preset.tools):
        scaled["tool times"] = {"tool_time_scale": workload.tool_time_scale}
    if preset.start_latency_s.maximum > 0:
        scaled["start times"] = {"start_time_scale": workload.start_time_scale}
    return {
        f"{word} {subject}": {f"{key}.{name}": factor * value for name, value in values.items()}
        for subject, values in scaled.items()
        for word, factor in _FACTORS.items()
    }
