"""How long the last steps of a run take, when every trajectory that they will train on has begun.

The steady state of `libra.planner.step_model` is over then: replicas run empty, while the trainer has up to
max_head_offpolicyness batches before it. A step begins when the one before has ended and its batch is complete.

Trajectories under way decode side by side, by the law of `libra.planner.rates`. A batch is complete when its longest
has ended, after x more tokens, of which each of the others generates as many as it has left:

    x * base  +  work * sum of min(rest, x)  +  the waits of a mean trajectory

What a trajectory has left is taken from those of the history that got further than it is.
"""

from collections.abc import Sequence

import numpy as np

from libra.planner.history import GOLDEN, TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.side_by_side import SideBySide
from libra.planner.step_model import StepModel
from libra.workloads.table import Floats, Ints


class LastSteps:
    """See the module. batches: for each step that is left, the tokens that its unfinished trajectories have
    generated so far."""

    def __init__(self, model: StepModel, sizes: TrajectorySizes, batches: Sequence[Sequence[int]]) -> None:
        self._model = model
        rising = np.sort(sizes.output_tokens)
        rests = [_rest_tokens(rising, batch) / rising.mean() for batch in batches]
        everybody = np.concatenate([np.empty(0), *rests])
        # By batch, in mean trajectories: the longest rest, and what all generate meanwhile.
        self._longest = [float(rest.max(initial=0.0)) for rest in rests]
        self._work = [float(np.minimum(everybody, longest).sum()) for longest in self._longest]

    def remaining_s(self, plan: Plan, next_train_s: float) -> float:
        """Until the last step has ended. next_train_s: of the first one, for which the plan's trainer is too late.

        Raises UserError for a degree whose cost is not known.
        """
        model = self._model
        train_s, counts = model.train_s(plan.train), model.counts(plan.rollout_tp)[None]
        end_s = 0.0
        for step, (longest, work) in enumerate(zip(self._longest, self._work, strict=True)):
            if longest:
                decoding = SideBySide(model.decoding.base_s * longest, model.decoding.work_s)
                end_s = max(end_s, float(decoding.seconds(counts, work)[0]) + model.waits_s)
            end_s += train_s if step else next_train_s
        return end_s


def _rest_tokens(rising: Ints, done_tokens: Sequence[int]) -> Floats:
    """Spread evenly over the outputs that are longer; one token for a trajectory that is beyond all of them."""
    done = np.array(done_tokens, dtype=np.float64)
    first = np.minimum(np.searchsorted(rising, done, side="right"), len(rising) - 1)
    quantiles = np.arange(1, len(done) + 1) * GOLDEN % 1.0
    return np.maximum(rising[first + (quantiles * (len(rising) - first)).astype(np.int64)] - done, 1.0)
