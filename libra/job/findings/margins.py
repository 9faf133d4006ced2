"""The cost model's expected error, and the margins needed to call one setup faster than another."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from libra.config.schema import ExperimentConfig
from libra.core.layouts import name_of
from libra.cost.accuracy import cost_error
from libra.cost.hardware import find_gpu
from libra.cost.serving.step_time import ReplicaCost
from libra.migrations.tree import value_of

TOO_CLOSE: Final = "too close to call"
FITTED_PERCENT: Final = 10.0
"""The error of a cost that was calibrated on a real run. Predictions from such costs had a median error of 7 %."""
_PLACEMENT_SHARE: Final = 2 / 3
"""The fraction of the step time error that remains when comparing two GPU placements.

In pairs of NeMo RL runs on H100, the ratio's error was 18 % and the step's was 27 %.
"""
_TP_SHARE: Final = 0.5
"""The fraction of the engine time error that remains when comparing two TP sizes.

Between TP 2 and 8 on H100, the ratio's error was 7 % and the engines' was 13 %.
"""
_HARDWARE_AND_MODEL_KEYS: Final = ("hardware_config", "model_arch_config", "cost.profile")
_PLACEMENT_KEYS: Final = ("colocate", "train_gpus")


def error_of(experiment: ExperimentConfig, replicas: Iterable[ReplicaCost] = ()) -> dict[str, Any]:
    """Return the cost model's expected error, as stored under `cost_error` in a run's manifest.

    Args:
        replicas: Replica cost models to use instead of the experiment's own.
    """
    gpu, model = find_gpu(experiment.hardware_config), experiment.model
    costs = list(replicas) or experiment.rollout_costs().values()
    fitted = experiment.cost.rollout.estimates == "fitted"
    return asdict(cost_error(gpu, model, costs, training=experiment.training, fitted=fitted))


def least_certain(errors: Iterable[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the largest of several cost model errors, by overall error and then by engine error."""
    return max(errors, key=lambda error: (error["percent"], error["engine_percent"]))


def describe_error(error: Mapping[str, Any], *, training: bool) -> str:
    """Format the cost model's expected error for the `costs:` line of a report."""
    basis = {
        "measured": "engines measured",
        "checked": "engines checked against published measurements",
        "unchecked": f"never checked for {error['unchecked']}",
    }[error["basis"]]
    steps = f"{error['percent']:g} % in a whole RL step and " if training else ""
    return f"expect errors of {steps}{error['engine_percent']:g} % in the engines ({basis})"


def margin_percent(manifests: Sequence[Mapping[str, Any]], error: Mapping[str, Any]) -> float:
    """Return the minimum time difference, in percent, for calling one of two simulated setups faster.

    It is 0 if they differ only in policies, workload or number of replicas, since both then use the same cost
    estimates.

    Args:
        manifests: The manifests of the two runs.
        error: The cost model's expected error, from `error_of`.
    """
    first, second = configs = [each["config"] for each in manifests]
    step_percent, engine_percent = error["percent"], error["engine_percent"]
    if all(value_of(config, "cost.fitted_sizes") for config in configs):
        step_percent, engine_percent = min(step_percent, FITTED_PERCENT), min(engine_percent, FITTED_PERCENT)
    if any(value_of(first, key) != value_of(second, key) for key in _HARDWARE_AND_MODEL_KEYS):
        return step_percent
    trainers = [value_of(dict(each), "job.trainer") or each["config"].get("trainer") for each in manifests]
    if trainers[0] != trainers[1] or any(
        value_of(first, key) != value_of(second, key) for key in _PLACEMENT_KEYS
    ):
        return round(_PLACEMENT_SHARE * step_percent)
    sizes = [
        {name_of(each) for each in value_of(config, "heterogeneous_rollout.instances") or ()}
        for config in configs
    ]
    return _TP_SHARE * engine_percent if sizes[0] != sizes[1] else 0.0


def is_timed(metric: str) -> bool:
    """Return whether a metric is a time or a rate, and so is subject to cost model error."""
    return metric.endswith(("_s", "_per_h", "_hours"))
