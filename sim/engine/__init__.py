"""Simulated inference engines: a specification (`base`) and two bit-identical implementations.

`reference` simulates every step, and `skip` jumps over steps in which the batch does not change.
"""

from typing import Final

from libra.core.errors import UserError
from sim.engine.base import CostTable, Engine, OnEnd
from sim.engine.clock import Clock
from sim.engine.reference import ReferenceEngine
from sim.engine.skip import SkipEngine
from sim.engine.spec import EngineSpec

ENGINE_KINDS: Final = {"skip": SkipEngine, "reference": ReferenceEngine}


def make_engine(
    kind: str,
    clock: Clock,
    index: int,
    spec: EngineSpec,
    cost: CostTable,
    on_end: OnEnd,
    weight_version: int = 0,
) -> Engine:
    """Create a simulated inference engine.

    Args:
        kind: The implementation, "skip" or "reference".
        index: The engine's index, which must be unique among the engines on `clock`.
    """
    engine = ENGINE_KINDS.get(kind)
    if engine is None:
        raise UserError(f"engine kind {kind!r} is not known; choose one of {', '.join(ENGINE_KINDS)}")
    return engine(clock, index, spec, cost, on_end, weight_version)
