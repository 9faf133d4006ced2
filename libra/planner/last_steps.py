"""Decides how many rollout replicas to lend to the trainer in each of a run's final steps.

Once all trajectories that those steps will train on have started, the steady state of
`libra.planner.step_model` no longer holds. Replicas run out of work while the trainer still has batches left. Lending
too early delays incomplete batches, and lending too late leaves GPUs idle.

The model assumes that all trajectories in flight advance at the same speed. Their *progress* x is the number
of tokens that each generates from now on, divided by the mean output length. One unit of x takes as long as a
mean trajectory would at the concurrency that remains (`StepModel.duration_s`). A batch is complete when x reaches
its longest remaining length. Remaining lengths are sampled from longer past trajectories, and times are
averaged over several samples because a few stragglers dominate.

A replica lent after a step stops serving, and trains from the step after next. It never returns, since the
rollout load only falls. Backward induction over steps, loan sizes and a grid of x gives the minimum time
left:

    left(step, lent, x) = min over more >= lent of (batch wait + train(lent) + left(step + 1, more, x'))
"""

from collections.abc import Sequence
from typing import Final, cast

import numpy as np

from libra.cost.transitions import JoinTime
from libra.planner.history import GOLDEN, TrajectorySizes
from libra.planner.problem import Plan
from libra.planner.step_model import StepModel
from libra.workloads.table import Floats, Ints

_GRID_POINTS: Final = 129
_NUM_DRAWS: Final = 8


class LastSteps:
    """Predicts how lending rollout GPUs to the trainer changes the duration of a run's final steps.

    Args:
        batches: One list per remaining train step, of which there must be at least one. Each list has the
            number of tokens generated so far by each unfinished trajectory of that step's batch.
    """

    def __init__(self, model: StepModel, sizes: TrajectorySizes, batches: Sequence[Sequence[int]]) -> None:
        self._model = model
        rising = np.sort(sizes.output_tokens)
        self._draws = [
            [_remaining_tokens(rising, batch, draw) / rising.mean() for batch in batches]
            for draw in range(_NUM_DRAWS)
        ]

    def remaining_s(self, plans: Sequence[Plan], join: JoinTime) -> Floats:
        """Return the time until the run ends for each plan, if it is adopted now and later loans are optimal.

        The cost is linear in the number of steps and quadratic in the number of plans.

        Args:
            plans: The current plan, followed by plans that lend more and more rollout GPUs to the trainer.
            join: The time needed to grow the trainer.

        Raises:
            UserError: If a plan uses a TP size that has no cost model.
        """
        train_s = np.array([self._model.train_s(plan.train) for plan in plans])
        return np.mean(
            [_min_remaining_s(*self._rollout(rests, plans), train_s, join) for rests in self._draws], axis=0
        )

    def _rollout(self, rests: Sequence[Floats], plans: Sequence[Plan]) -> tuple[Floats, Floats]:
        """Predict how fast the unfinished trajectories advance under each plan.

        Args:
            rests: For each batch, its trajectories' remaining lengths, relative to the mean output length.

        Returns:
            The seconds to generate each of a grid of lengths, [plans, grid], and to complete each batch,
                [steps, plans].
        """
        longest = [float(rest.max(initial=0.0)) for rest in rests]
        progress = np.linspace(0.0, max(longest) or 1.0, _GRID_POINTS)
        all_remaining = np.sort(np.concatenate(rests))
        num_finished = np.searchsorted(all_remaining, (progress[:-1] + progress[1:]) / 2)
        num_in_flight = (len(all_remaining) - num_finished).astype(np.float64)
        reached_s = np.zeros((len(plans), _GRID_POINTS))
        for row, plan in zip(reached_s, plans, strict=True):
            duration_s = self._model.duration_s(self._model.counts(plan.rollout_tp), num_in_flight)
            row[1:] = np.cumsum(duration_s * np.diff(progress))
        return reached_s, np.array([np.interp(longest, progress, row) for row in reached_s]).T


def _min_remaining_s(reached_s: Floats, complete_s: Floats, train_s: Floats, join: JoinTime) -> Floats:
    """Return the minimum time to finish the run if each plan is adopted now, by backward induction.

    The first plan is the current one.

    Args:
        reached_s: The time until trajectories have grown by each of a grid of lengths, [plans, grid].
        complete_s: The time until each batch is complete, [steps, plans].
    """
    left_s, from_now_s = np.zeros_like(reached_s), np.zeros_like(train_s)
    for batch_s in complete_s[::-1]:
        later_s, left_s = left_s, np.full_like(left_s, np.inf)
        for asked, at_s in enumerate(reached_s):
            # Rows are the plan in effect, whose trainer still runs this step. Columns are the progress x.
            step_s = np.maximum(batch_s[asked] - at_s, 0.0) + train_s[: asked + 1, None]
            step_s[:asked] = np.maximum(step_s[:asked], join.boot_s) + join.stall_s
            total_s = step_s + cast("Floats", np.interp(at_s + step_s, at_s, later_s[asked]))
            left_s[: asked + 1] = np.minimum(left_s[: asked + 1], total_s)
            from_now_s[asked] = total_s[0, 0]
    return from_now_s


def _remaining_tokens(rising: Ints, done_tokens: Sequence[int], draw: int) -> Floats:
    """Estimate each trajectory's remaining tokens by sampling evenly from past outputs that were longer.

    A trajectory that already exceeds all past outputs gets one token.

    Args:
        rising: The past output lengths, in ascending order.
        draw: The index of the deterministic sample.
    """
    done = np.array(done_tokens, dtype=np.float64)
    first = np.minimum(np.searchsorted(rising, done, side="right"), len(rising) - 1)
    quantiles = (np.arange(len(done)) * GOLDEN + (draw + 0.5) / _NUM_DRAWS) % 1.0
    return np.maximum(rising[first + (quantiles * (len(rising) - first)).astype(np.int64)] - done, 1.0)
