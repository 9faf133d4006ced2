"""How far the costs of a setup can be trusted, from their errors on measurements (docs/evidence.md).

An error is the 80th percentile of the absolute error in per cent, on rows that were left out of the fit where there
are any. What was never compared with a measurement gets the error of the worst case that was.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from libra.cost.hardware import Gpu, Model, catalogue_twin
from libra.cost.serving._data_parallel import crosses_network
from libra.cost.serving.analytic import GPUS_PER_NODE
from libra.cost.serving.step_time import ReplicaCost

Basis: TypeAlias = Literal["measured", "checked", "unchecked"]
"""Calibrated on a real engine, compared with published measurements, or neither."""

_MEASURED: Final = 3.0
_UNCHECKED: Final = 30.0
_DENSE: Final = {
    "H100": {1: 7.0, 2: 7.0, 4: 7.0, 8: 13.0},
    "H200": {1: 5.0, 2: 5.0},
    "A100": {1: 16.0, 2: 16.0, 4: 16.0},
}
_MOE: Final = {"H100": {1: 9.0, 2: 9.0, 4: 9.0, 8: 9.0}}
_DENSE_IN_FP8: Final = {"H100": 14.0, "H200": 15.0, "B200": 20.0}
_ANY_MOE: Final = {"H100": 16.0, "H200": 16.0, "B200": 22.0}
"""These two come from `python -m benchmarks.engines`, whose rows were in no fit and reach TP 8. Its dense rows on
B200 stand for bfloat16 too, and its mixtures on H200 for those on H100."""
_MOST_CHECKED_TP: Final = 8
_WITH_RANKS: Final = _ANY_MOE | {"GB200": _ANY_MOE["B200"]}
"""Of data-parallel attention. Its decode steps have a smaller error there, but they are all that was measured."""
_STEPS: Final = {"H100": 27.0, "GB200": 27.0}
"""Of whole training steps, by GPU. The rows of both were pooled, and include those that a profile was fitted to."""


@dataclass(frozen=True, slots=True)
class CostError:
    """The expected error of one setup's times.

    basis, engine_percent: of its engines' steps, at the least certain TP size. unchecked: what was never compared
    with a measurement, such as `TP 16`. percent: of its time as a whole, which is a training step's if it trains.
    """

    basis: Basis
    engine_percent: float
    unchecked: str
    percent: float


def cost_error(
    gpu: Gpu, model: Model, costs: Iterable[ReplicaCost], *, training: bool, fitted: bool
) -> CostError:
    """Return the error of replicas with these costs. fitted: their analytic model is the fitted one."""
    twin = catalogue_twin(gpu)
    name = twin.name if twin else ""
    checked = (_MOE if model.num_experts else _DENSE).get(name, {})
    mixers = [layer.mixer for layer, _ in model.kinds]
    is_plain = all(mixer.kind == "attention" and not mixer.window for mixer in mixers)
    is_bf16 = (model.weight_dtype, model.kv_dtype) == ("bf16", "bf16")
    if not (is_plain and is_bf16):
        checked = {}
    wider = _ANY_MOE.get(name) if model.num_experts else None
    if is_plain and not model.num_experts and (name == "B200" or not is_bf16):
        wider = _DENSE_IN_FP8.get(name)
    if wider and not checked:
        checked = dict.fromkeys(range(1, _MOST_CHECKED_TP + 1), wider)

    def of_replica(cost: ReplicaCost) -> tuple[float, Basis, str]:
        if cost.method == "measured":
            return _MEASURED, "measured", ""
        if cost.method != "analytic" or not fitted:
            return _UNCHECKED, "unchecked", "this source of costs"
        if cost.attention_ranks > 1:
            if crosses_network(gpu, cost.tp, GPUS_PER_NODE):
                return _UNCHECKED, "unchecked", "data-parallel attention across nodes"
            if name in _WITH_RANKS:
                return _WITH_RANKS[name], "checked", ""
            return _UNCHECKED, "unchecked", f"data-parallel attention on {gpu.name}"
        if cost.tp in checked:
            return checked[cost.tp], "checked", ""
        if checked:
            return _UNCHECKED, "unchecked", f"TP {cost.tp} on {gpu.name}"
        is_known = name in _DENSE or name in _DENSE_IN_FP8
        return _UNCHECKED, "unchecked", f"this kind of model on {gpu.name}" if is_known else gpu.name

    engine_percent, basis, unchecked = max(map(of_replica, costs))
    if not training:
        return CostError(basis, engine_percent, unchecked, engine_percent)
    return CostError(basis, engine_percent, unchecked, _STEPS.get(name, max(engine_percent, _STEPS["H100"])))
