"""When to lend replicas in the last steps of a run, when every trajectory that they will train on has begun.

The steady state of `libra.planner.step_model` is over then: replicas run empty, while the trainer has up to
max_head_offpolicyness batches before it. A loan that comes too soon holds up batches that are not complete; one that
comes too late leaves GPUs idle. So the question is not how many, but how many from which step on.

Trajectories under way go on side by side, so one number says how far rollout is: the *progress* x that each has made
since now, in outputs of a mean trajectory. A unit of it takes as long as a mean trajectory lives among those that
have more than x left (`StepModel.life_s`), and a batch is complete when x has reached its longest rest. What a
trajectory has left is drawn from those of the history that got further than it is; several times, since a few
stragglers decide, and times are means over the draws.

Replicas that are lent after a step serve no more, and train from the next step but one. None comes back, since there
is ever less to serve. The least time until the end follows by backward induction over steps, loans and a grid of x:

    left(step, lent, x)  =  min over more >= lent of   wait for the batch + train(lent) + left(step + 1, more, x')
"""

from collections.abc import Sequence
from typing import Final, cast

import numpy as np

from libra.cost.transitions import JoinTime
from libra.planner.history import GOLDEN, TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.step_model import StepModel
from libra.workloads.table import Floats, Ints

_GRID_POINTS: Final = 129
_NUM_DRAWS: Final = 8


class LastSteps:
    """See the module. batches: for each step that is left, at least one, the tokens that its unfinished trajectories
    have generated so far."""

    def __init__(self, model: StepModel, sizes: TrajectorySizes, batches: Sequence[Sequence[int]]) -> None:
        self._model = model
        rising = np.sort(sizes.output_tokens)
        self._draws = [
            [_rest_tokens(rising, batch, draw) / rising.mean() for batch in batches]
            for draw in range(_NUM_DRAWS)
        ]

    def remaining_s(self, plans: Sequence[Plan], join: JoinTime) -> Floats:
        """Until the last step has ended if each plan is asked for now, and later ones when that is best, [plans].

        plans: the one in force, then those with ever more on loan. join: what it takes to grow the trainer.
        Linear in steps, quadratic in plans. Raises UserError for a degree whose cost is not known.
        """
        train_s = np.array([self._model.train_s(plan.train) for plan in plans])
        return np.mean(
            [_least_s(*self._rollout(rests, plans), train_s, join) for rests in self._draws], axis=0
        )

    def _rollout(self, rests: Sequence[Floats], plans: Sequence[Plan]) -> tuple[Floats, Floats]:
        """When each plan's replicas would reach each x, [plans, grid], and complete each batch, [steps, plans]."""
        longest = [float(rest.max(initial=0.0)) for rest in rests]
        progress = np.linspace(0.0, max(longest) or 1.0, _GRID_POINTS)
        everybody = np.sort(np.concatenate(rests))
        num_over = np.searchsorted(everybody, (progress[:-1] + progress[1:]) / 2)
        num_under_way = (len(everybody) - num_over).astype(np.float64)
        reached_s = np.zeros((len(plans), _GRID_POINTS))
        for row, plan in zip(reached_s, plans, strict=True):
            life_s = self._model.life_s(self._model.counts(plan.rollout_tp), num_under_way)
            row[1:] = np.cumsum(life_s * np.diff(progress))
        return reached_s, np.array([np.interp(longest, progress, row) for row in reached_s]).T


def _least_s(reached_s: Floats, complete_s: Floats, train_s: Floats, join: JoinTime) -> Floats:
    """The induction of the module: from the first plan and x = 0, by the plan that is asked for now, [plans]."""
    left_s, from_now_s = np.zeros_like(reached_s), np.zeros_like(train_s)
    for batch_s in complete_s[::-1]:
        later_s, left_s = left_s, np.full_like(left_s, np.inf)
        for asked, at_s in enumerate(reached_s):
            # Rows: the plan in force, whose trainer still makes this step. Columns: x.
            step_s = np.maximum(batch_s[asked] - at_s, 0.0) + train_s[: asked + 1, None]
            step_s[:asked] = np.maximum(step_s[:asked], join.boot_s) + join.stall_s
            total_s = step_s + cast("Floats", np.interp(at_s + step_s, at_s, later_s[asked]))
            left_s[: asked + 1] = np.minimum(left_s[: asked + 1], total_s)
            from_now_s[asked] = total_s[0, 0]
    return from_now_s


def _rest_tokens(rising: Ints, done_tokens: Sequence[int], draw: int) -> Floats:
    """Spread evenly over the outputs that are longer; one token for a trajectory that is beyond all of them."""
    done = np.array(done_tokens, dtype=np.float64)
    first = np.minimum(np.searchsorted(rising, done, side="right"), len(rising) - 1)
    quantiles = (np.arange(len(done)) * GOLDEN + (draw + 0.5) / _NUM_DRAWS) % 1.0
    return np.maximum(rising[first + (quantiles * (len(rising) - first)).astype(np.int64)] - done, 1.0)
