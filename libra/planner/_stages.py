"""Prefers a shallow pipeline to a deep one that is predicted to be only a little faster.

The model prices a pipeline's bubble for micro-batches of equal length. Real ones differ, which costs a deep pipeline
more, and published recipes of even the largest models have at most 16 stages.
"""

from collections.abc import Iterable
from typing import Final

from libra.planner.plan import Plan

USUAL_STAGES: Final = 8
"""Pipelines up to this depth compete on their predicted time alone."""
_ABOUT_AS_FAST: Final = 1.03


def shallowest(timed: Iterable[tuple[Plan, float]]) -> Plan:
    """Return the fastest among the shallowest plans whose step is about as short as the best."""
    steps_s = dict(timed)
    most_s = _ABOUT_AS_FAST * min(steps_s.values())
    close = [plan for plan, step_s in steps_s.items() if step_s <= most_s]
    return min(close, key=lambda plan: (max(plan.train.pp, USUAL_STAGES), steps_s[plan]))
