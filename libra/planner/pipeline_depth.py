"""Prefers a shallow training pipeline to a deep one that is predicted to be only slightly faster.

The cost model computes the pipeline bubble for micro-batches of equal length. Real lengths vary, which hurts
deep pipelines more, and published recipes for even the largest models use at most 16 stages.
"""

from collections.abc import Iterable
from typing import Final

from libra.planner.plan import Plan

USUAL_STAGES: Final = 8
"""Pipelines with up to this many stages are compared by predicted time alone."""
_MAX_SLOWDOWN: Final = 1.03


def shallowest(timed: Iterable[tuple[Plan, float]]) -> Plan:
    """Return the plan with the fewest pipeline stages among those within 3 % of the best step time.

    Depths up to `USUAL_STAGES` count as equal, and the faster plan wins a tie.
    """
    steps_s = dict(timed)
    most_s = _MAX_SLOWDOWN * min(steps_s.values())
    close = [plan for plan, step_s in steps_s.items() if step_s <= most_s]
    return min(close, key=lambda plan: (max(plan.train.pp, USUAL_STAGES), steps_s[plan]))
