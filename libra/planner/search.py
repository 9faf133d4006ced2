"""Finds the best split of GPUs between the trainer and the rollout replicas by branch and bound.

For each number of training GPUs, only the fastest layout matters (`libra.planner.train_options`). Filling the
remaining GPUs with a fractional number of equal replicas gives a lower bound on that split's step time.
Splits are visited in order of this bound until none can win. A split's replica combinations are evaluated as
one array, or by MILP if there are too many. The `Solution` also says why the runners-up lost.
"""

from dataclasses import dataclass, replace
from math import isfinite, log
from typing import Final, NamedTuple

import numpy as np

from libra.planner.history import TrajectorySizes
from libra.planner.infeasible import why_not
from libra.planner.problem import Plan, Problem
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import Prediction, StepModel
from libra.planner.train_options import USUAL_STAGES, shallowest, train_options
from libra.workloads.table import Floats, Ints

_BOTTLENECK_PHRASES = {
    "training": "training takes",
    "rollout": "replicas need",
    "staleness": "the longest trajectories hold a step up for",
}


@dataclass(frozen=True, slots=True)
class RunnerUp:
    """A plan that lost the search, with its predicted step time and a short reason why it lost."""

    plan: Plan
    prediction: Prediction
    reason: str


@dataclass(frozen=True, slots=True)
class Solution:
    """The result of a plan search: the best plan, a bound on its optimality and the runners-up.

    Attributes:
        lower_bound_s: A lower bound on any plan's modelled step time. It equals this plan's time if all other
            plans were ruled out.
        idle_gpus: The number of GPUs that the plan leaves unused.
        runners_up: The best plans with fewer training GPUs, more training GPUs and other replica TP sizes,
            fastest first.
        num_plans: The number of replica sets and layouts evaluated. The rest were pruned by bounds.
        current: The prediction for the current plan, if one was given.
        best: Up to `num_best` of the fastest plans, starting with `plan`.
    """

    plan: Plan
    prediction: Prediction
    lower_bound_s: float
    idle_gpus: int
    runners_up: tuple[RunnerUp, ...]
    num_plans: int
    current: Prediction | None
    best: tuple[Plan, ...]

    @property
    def gap(self) -> float:
        """The optimality gap: the largest fraction of step time that another plan could save."""
        return 1.0 - self.lower_bound_s / self.prediction.step_s


def reason_lost(winner: Prediction, loser: Prediction) -> str:
    """Explain in a few words why `loser` ranks below `winner`, comparing the times of its bottleneck."""
    limit = loser.limit
    seconds = {"training": "train_s", "rollout": "rollout_s", "staleness": "staleness_s"}[limit]
    ours, theirs = getattr(winner, seconds), getattr(loser, seconds)
    if loser.step_s <= winner.step_s * (1 + 1e-9):
        return "as fast, with less to spare"
    if loser.waits_for_slots:
        return f"training takes {loser.train_s:.1f} s instead of {winner.train_s:.1f}"
    return f"{_BOTTLENECK_PHRASES[limit]} {theirs:.1f} s instead of {ours:.1f}"


EXACT: Final = 1e-9
"""The minimum relative gain for a plan to count as faster."""

CLOSE_ENOUGH: Final = 1e-3
"""The minimum relative gain if there are too many replica sets to enumerate. It is included in `Solution.gap`."""


NUM_RUNNERS_UP: Final = 5


class _Found(NamedTuple):
    """The evaluated plans, as arrays with one row per plan.

    Attributes:
        option: The index of the trainer layout.
        counts: The replica counts per TP size, [n, d].
        rest_s: The step time of the rollout side alone, which breaks ties between training-bound plans.
    """

    option: Ints
    counts: Ints
    step_s: Floats
    rest_s: Floats


def solve(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None = None, *, num_best: int = 1
) -> Solution:
    """Find the GPU allocation with the shortest predicted step time under the problem's constraints.

    A deep training pipeline loses to a shallower one that is almost as fast.

    Args:
        current: A plan to predict for comparison.
        num_best: How many of the fastest plans to list in `Solution.best`.

    Raises:
        UserError: If no plan is feasible. The message gives the constraint responsible.
    """
    search = _Search(problem, sizes)
    search.run()
    return search.solution(current, num_best)


class _Search:
    """The state of one branch-and-bound search for the fastest GPU allocation.

    Attributes:
        lower_s: A lower bound on the step time of any plan that the MILP search could not rule out.
    """

    def __init__(self, problem: Problem, sizes: TrajectorySizes) -> None:
        self.problem = problem
        self.model = StepModel(problem, sizes)
        self.sets = ReplicaSets.of(problem)
        options = train_options(self.model, problem.num_gpus - 1)
        self.layouts = [option.layout for option in options.undominated]
        self.train_gpus = np.array([layout.num_gpus for layout in self.layouts], dtype=np.int64)
        self.train_s = np.array([option.train_s for option in options.undominated])
        self.by_stages = options.by_stages
        self.num_plans = options.num_layouts
        self.found: list[_Found] = []
        self.best_s = self.lower_s = np.inf

    def run(self) -> None:
        """Run the search and store the evaluated plans in `found`. Raises UserError if none is feasible."""
        if not self.layouts or not self.sets.mixes:
            raise why_not(self.problem)
        self._seed_incumbent()
        bounds = self._bounds()
        for option in np.argsort(bounds, kind="stable").tolist():
            if bounds[option] >= self.best_s * (1 - EXACT):
                break
            counts = self.sets.all(int(self.train_gpus[option]))
            if counts is None and np.isfinite(self.best_s):
                self._search_by_milp(option, float(bounds[option]))
            elif counts is not None and len(counts):
                self._evaluate(np.full(len(counts), option), counts)
        if not np.isfinite(self.best_s):
            raise why_not(self.problem)

    def _seed_incumbent(self) -> None:
        """Evaluate a few good replica sets for every trainer size, to get an initial best time for pruning."""
        counts = self.sets.filled(self.train_gpus)
        option = np.repeat(np.arange(len(counts)), counts.shape[1])
        counts = counts.reshape(-1, counts.shape[2])
        good = (
            self.sets.fit(counts, self.sets.places(self.train_gpus[option]))
            & self.problem.constraints.is_free
        )
        if good.any():
            self._evaluate(option[good], counts[good])

    def _bounds(self) -> Floats:
        """Return a lower bound on the step time for each trainer size.

        The bound fills the other GPUs with a fractional number of equal replicas. It takes each predicted
        rollout time at the TP size that minimizes it.
        """
        free = self.problem.num_gpus - self.train_gpus
        allowed = list(self.sets.allowed)
        uniform = np.eye(len(self.sets.tp))[allowed] / self.sets.tp
        rows = self.model.least_rollout((free[:, None, None] * uniform).reshape(-1, len(self.sets.tp)))
        return self.model.step_s(rows.reshape(3, len(free), len(allowed)).min(axis=2), self.train_s)

    def _evaluate(self, option: Ints, counts: Ints) -> None:
        """Predict the candidates' step times, and keep the best for each trainer and mix of TP sizes."""
        rows = self.model.rollout(counts.astype(np.float64))
        train_s = self.train_s[option]
        step_s = self.model.step_s(rows, train_s)
        rest_s = self.model.rollout_side_s(rows, train_s)
        if (is_limited := self.model.slots_limit(step_s, train_s)).any():
            # If tool and reward limits make plans tie, rank them by their time without those limits, so that
            # neither side gets GPUs that the other could use better.
            unlimited_s = self.model.step_s(self.model.rollout_of_gpus(counts.astype(np.float64)), train_s)
            rest_s = np.where(is_limited, unlimited_s, rest_s)
        degrees = self.sets.degrees(counts)
        order = np.lexsort((rest_s, step_s))
        _, first = np.unique(np.stack([option, degrees])[:, order], axis=1, return_index=True)
        kept = order[first]
        self.found.append(_Found(option[kept], counts[kept], step_s[kept], rest_s[kept]))
        self.num_plans += len(counts)
        self.best_s = min(self.best_s, float(step_s.min()))

    def _search_by_milp(self, option: int, bound_s: float) -> None:
        """Query the MILP solver for ever faster replica sets for one trainer layout, until none exists."""
        # Imported lazily, because loading scipy.optimize takes longer than a small search.
        from libra.planner.milp import set_within

        while bound_s < (target_s := self.best_s * (1 - CLOSE_ENOUGH)):
            train_gpus, train_s = int(self.train_gpus[option]), float(self.train_s[option])
            counts = set_within(self.model, self.sets, train_gpus, train_s, target_s)
            if counts is None:
                bound_s = target_s
                break
            before_s = self.best_s
            self._evaluate(np.array([option]), counts[None])
            if self.best_s >= before_s:
                # No gain, within the solver's tolerance, proves the bound, unless a KV cache overflows.
                one = counts[None].astype(np.float64)
                if np.array_equal(self.model.rollout(one), self.model.least_rollout(one)):
                    bound_s = target_s
                break
        self.lower_s = min(self.lower_s, bound_s)

    def solution(self, current: Plan | None, num_best: int) -> Solution:
        """Build the `Solution` from the evaluated plans."""
        found = _Found(*(np.concatenate(column) for column in zip(*self.found, strict=True)))
        order = np.lexsort((found.rest_s, found.step_s))
        best = int(order[0])
        prediction = self.model.prediction(
            float(self.train_s[found.option[best]]), found.counts[best].astype(float)
        )
        fastest, least_s = self._plan(found, best), prediction.step_s
        plan = self._with_fewer_stages(fastest, least_s)
        if plan != fastest:
            prediction = self.model.predict(plan)
        leaders = [self._plan(found, row) for row in _top_distinct_rows(found, order, num_best)]
        runners_up: list[RunnerUp] = []
        for row in self._runner_up_rows(found, order):
            other = self.model.prediction(
                float(self.train_s[found.option[row]]), found.counts[row].astype(float)
            )
            runners_up.append(RunnerUp(self._plan(found, row), other, reason_lost(prediction, other)))
        return Solution(
            plan=plan,
            prediction=prediction,
            lower_bound_s=min(least_s, self.lower_s),
            idle_gpus=self.problem.num_gpus - plan.num_gpus,
            runners_up=tuple(runners_up),
            num_plans=self.num_plans,
            current=None if current is None else self.model.predict(current),
            best=tuple(plan if each == fastest else each for each in leaders),
        )

    def _with_fewer_stages(self, plan: Plan, step_s: float) -> Plan:
        """Return the plan, switching to a trainer with fewer pipeline stages if that is about as fast."""
        if plan.train.pp <= USUAL_STAGES:
            return plan
        rows = self.model.rollout(self.model.counts(plan.rollout_tp)[None])
        timed = [(plan, step_s)]
        for option in self.by_stages:
            if option.layout.num_gpus <= plan.train_gpus:
                timed.append(
                    (replace(plan, train=option.layout), float(self.model.step_s(rows, option.train_s)[0]))
                )
        return shallowest(timed)

    def _plan(self, found: _Found, row: int) -> Plan:
        counts = found.counts[row].tolist()
        replicas = [tp for tp, num in zip(self.sets.tp.tolist(), counts, strict=True) for _ in range(num)]
        layout = self.layouts[int(found.option[row])]
        return Plan(layout, tuple(reversed(replicas)), self.sets.problem.model.attention_dp)

    def _runner_up_rows(self, found: _Found, order: Ints) -> list[int]:
        """Return the rows of the runners-up: the best plans with fewer or more training GPUs or other TP sizes."""
        train_gpus = self.train_gpus[found.option]
        side = np.sign(train_gpus - train_gpus[order[0]])
        degrees = self.sets.degrees(found.counts)
        first: dict[tuple[str, int], int] = {}
        for place, row in enumerate(order.tolist()):
            first.setdefault(("side", int(side[row])), place)
            first.setdefault(("degrees", int(degrees[row])), place)
        # Always report a smaller and a larger trainer, then the best of the other TP mixes.
        sides = [first[kind] for kind in (("side", -1), ("side", 1)) if kind in first]
        places = dict.fromkeys([*sides, *sorted(first.values())])
        places.pop(0)
        return [int(order[place]) for place in sorted(list(places)[:NUM_RUNNERS_UP])]


def _top_distinct_rows(found: _Found, order: Ints, num: int) -> list[int]:
    """Return the rows of the `num` fastest plans, skipping near-duplicates.

    Plans with the same trainer and nearly the same step time count once, because they differ only in small
    replicas that do not affect the time.
    """
    rows: dict[tuple[int, int], int] = {}
    for row in order.tolist():
        step_s = float(found.step_s[row])
        if len(rows) == num or not isfinite(step_s):
            break
        as_fast = round(log(step_s) / CLOSE_ENOUGH)
        rows.setdefault((int(found.option[row]), as_fast), row)
    return list(rows.values())
