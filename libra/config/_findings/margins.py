"""The error of a setup's costs, and the fixed margins by which advice judges a difference between two setups."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any, Final

from libra.config.document import Document
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import value_at
from libra.core._layouts import name_of
from libra.cost._accuracy import cost_error
from libra.cost.hardware import find_gpu
from libra.cost.serving.step_time import ReplicaCost

TOO_CLOSE: Final = "too close to call"
_PLACEMENT_SHARE: Final = 2 / 3
"""Of a step's error, what is left in the ratio of two placements: 18 of 27 % in NeMo RL's pairs on H100."""
_TP_SHARE: Final = 0.5
"""Of the engines' error, what is left in the ratio of two TP sizes: 7 of 13 % between TP 2 and 8 on H100."""
_MACHINES: Final = ("hardware_config", "model_arch_config", "cost.profile")
_LAYOUTS: Final = ("colocate", "train_gpus", "trainer")


def error_of(experiment: ExperimentConfig, replicas: Iterable[ReplicaCost] = ()) -> dict[str, Any]:
    """Return the `cost_error` of a run's manifest. replicas: in place of the experiment's own."""
    gpu, model = find_gpu(experiment.hardware_config), experiment.model
    costs = list(replicas) or experiment.rollout_costs().values()
    fitted = experiment.cost.rollout.estimates == "fitted"
    return asdict(cost_error(gpu, model, costs, training=experiment.training, fitted=fitted))


def least_certain(errors: Iterable[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the largest of one or more errors, by that of a step and then by that of the engines."""
    return max(errors, key=lambda error: (error["percent"], error["engine_percent"]))


def describe_error(error: Mapping[str, Any], *, training: bool) -> str:
    """Return the part of a `costs:` line that states an error."""
    basis = {
        "measured": "engines measured",
        "checked": "engines checked against published measurements",
        "unchecked": f"never checked for {error['unchecked']}",
    }[error["basis"]]
    steps = f"{error['percent']:g} % in a whole RL step and " if training else ""
    return f"expect errors of {steps}{error['engine_percent']:g} % in the engines ({basis})"


def margin_percent(configs: tuple[dict[str, Any], dict[str, Any]], error: Mapping[str, Any]) -> float:
    """Return the smallest relative difference in time that ranks two resolved configurations with this error.

    It is 0 where they differ only in policies, workload or the number of replicas, since the same costs price both.
    """
    first, second = map(Document, configs)
    if any(value_at(first, key) != value_at(second, key) for key in _MACHINES):
        return error["percent"]
    if any(value_at(first, key) != value_at(second, key) for key in _LAYOUTS):
        return round(_PLACEMENT_SHARE * error["percent"])
    sizes = [
        {name_of(each) for each in value_at(document, "heterogeneous_rollout.instances") or ()}
        for document in (first, second)
    ]
    return _TP_SHARE * error["engine_percent"] if sizes[0] != sizes[1] else 0.0


def is_timed(metric: str) -> bool:
    """Whether a metric is a time or a rate, and so carries the error of the costs."""
    return metric.endswith(("_s", "_per_h"))
