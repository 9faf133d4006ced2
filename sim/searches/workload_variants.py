"""Describes a search's workload source, and varies a preset workload for sensitivity analysis."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from libra.config.schema import ExperimentConfig
from libra.workloads.mix import MixWorkload
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload

_FACTORS: Final = {"halved": 0.5, "doubled": 2.0}
_NEGLIGIBLE_SHARE: Final = 0.002
"""Doubling a time that is this fraction of the slowest trajectories cannot move a gain by a percent."""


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


def workload_variants(
    runs: Sequence[tuple[ExperimentConfig, Mapping[str, float]]],
) -> dict[str, dict[str, Any]]:
    """Return named overrides that halve or double a preset's lengths, tool times or start times.

    A recorded workload has no variants, and neither has a time that is negligible in all runs.

    Args:
        runs: The config and the metrics of each setup that is compared.
    """

    def is_negligible(part: str) -> bool:
        return all(metrics[f"straggler_{part}_share"] < _NEGLIGIBLE_SHARE for _, metrics in runs)

    workload, key = _simulated_workload(runs[0][0])
    if not isinstance(workload, PresetWorkload):
        return {}
    preset, drift = load_preset(workload.preset), workload.drift
    scaled = {"lengths": {"length_scale": workload.length_scale}}
    if drift is not None and drift.to_mean_tokens is not None:
        scaled["lengths"] = {f"drift.{name}": mean for name, mean in asdict(drift).items() if "mean" in name}
    if any(tool.latency_s.maximum > 0 for tool in preset.tools) and not is_negligible("tool"):
        scaled["tool times"] = {"tool_time_scale": workload.tool_time_scale}
    may_hide_starts = any(experiment.start_ahead.enabled for experiment, _ in runs)
    if preset.start_latency_s.maximum > 0 and (may_hide_starts or not is_negligible("start")):
        scaled["start times"] = {"start_time_scale": workload.start_time_scale}
    return {
        f"{word} {subject}": {f"{key}.{name}": factor * value for name, value in values.items()}
        for subject, values in scaled.items()
        for word, factor in _FACTORS.items()
    }
