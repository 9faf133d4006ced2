"""Finds the optimal split of GPUs between trainer and replicas by branch and bound.

For each number of training GPUs only the fastest layout matters (`libra.planner.train_options`). The remaining GPUs
are bounded by the best uniform set of fractional replicas. Splits are visited in the order of that bound until none
can win. The replica sets of a split are evaluated as one array, or by MILP when there are too many. The `Solution`
also says why the runners-up lost.
"""

from dataclasses import dataclass, replace
from math import isfinite, log
from typing import Final, NamedTuple

import numpy as np

from libra.planner._stages import USUAL_STAGES, shallowest
from libra.planner.history import TrajectorySizes
from libra.planner.infeasible import why_not
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import Prediction, StepModel
from libra.planner.train_options import train_options
from libra.workloads.table import Floats, Ints

_DOES = {
    "training": "training takes",
    "rollout": "replicas need",
    "staleness": "the longest trajectories hold a step up for",
}


@dataclass(frozen=True, slots=True)
class RunnerUp:
    """A plan that is not the best, and why in a few words."""

    plan: Plan
    prediction: Prediction
    reason: str


@dataclass(frozen=True, slots=True)
class Solution:
    """The best plan of a problem.

    lower_bound_s: no plan has a shorter step, as far as the model goes; equal to the plan's own where all others
    were excluded. idle_gpus: that the plan has no use for. runners_up: the best ones with fewer and with more train
    GPUs and with other degrees of replicas, the fastest first. num_plans: sets of replicas and layouts that were
    evaluated; the others were excluded by bounds. current: of the plan that was given as the present one. best: as
    many of the fastest plans as were asked for, this one first.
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
        """By what share of its step the plan might be beaten."""
        return 1.0 - self.lower_bound_s / self.prediction.step_s


def reason_lost(winner: Prediction, loser: Prediction) -> str:
    """What made the step of `loser` longer, beside the same of the winner."""
    limit = loser.limit
    seconds = {"training": "train_s", "rollout": "rollout_s", "staleness": "staleness_s"}[limit]
    ours, theirs = getattr(winner, seconds), getattr(loser, seconds)
    if loser.step_s <= winner.step_s * (1 + 1e-9):
        return "as fast, with less to spare"
    if loser.waits_for_slots:
        return f"training takes {loser.train_s:.1f} s instead of {winner.train_s:.1f}"
    return f"{_DOES[limit]} {theirs:.1f} s instead of {ours:.1f}"


EXACT: Final = 1e-9
"""A plan counts as faster from this share on."""

CLOSE_ENOUGH: Final = 1e-3
"""The same where sets are too many to be written out; it is part of the gap that a solution states."""


NUM_RUNNERS_UP: Final = 5


class _Found(NamedTuple):
    """Plans that were evaluated, [n]: index of the train option, counts by degree [n, d], the seconds of a step, and
    those of its rollout side alone, which tell plans apart that wait for training."""

    option: Ints
    counts: Ints
    step_s: Floats
    rest_s: Floats


def solve(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None = None, *, num_best: int = 1
) -> Solution:
    """The fastest plan that the problem's constraints allow.

    current: a plan to compare with. num_best: of how many plans the solution shall tell, the fastest and those that
    follow. Raises UserError where no plan is possible, with the constraint that is to blame.
    """
    search = _Search(problem, sizes)
    search.run()
    return search.solution(current, num_best)


class _Search:
    """One search. `lower_s` is what no plan undercuts among those that were neither evaluated nor proved slower."""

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
        """Fill `found`. Raises UserError where nothing is possible."""
        if not self.layouts or not self.sets.mixes:
            raise why_not(self.problem)
        self._begin()
        bounds = self._bounds()
        for option in np.argsort(bounds, kind="stable").tolist():
            if bounds[option] >= self.best_s * (1 - EXACT):
                break
            counts = self.sets.all(int(self.train_gpus[option]))
            if counts is None and np.isfinite(self.best_s):
                self._ask(option, float(bounds[option]))
            elif counts is not None and len(counts):
                self._evaluate(np.full(len(counts), option), counts)
        if not np.isfinite(self.best_s):
            raise why_not(self.problem)

    def _begin(self) -> None:
        """Evaluate a few good sets beside every trainer, so that the bounds have something to exclude by."""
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
        """Least step time beside each trainer: each part of rollout at the degree that is best for it, [p]."""
        free = self.problem.num_gpus - self.train_gpus
        allowed = list(self.sets.allowed)
        uniform = np.eye(len(self.sets.tp))[allowed] / self.sets.tp
        rows = self.model.least_rollout((free[:, None, None] * uniform).reshape(-1, len(self.sets.tp)))
        return self.model.step_s(rows.reshape(3, len(free), len(allowed)).min(axis=2), self.train_s)

    def _evaluate(self, option: Ints, counts: Ints) -> None:
        """Keep the best plan of each trainer and each choice of degrees."""
        rows = self.model.rollout(counts.astype(np.float64))
        train_s = self.train_s[option]
        step_s = self.model.step_s(rows, train_s)
        rest_s = self.model.rollout_side_s(rows, train_s)
        if (is_limited := self.model.slots_limit(step_s, train_s)).any():
            # Where slots make plans equally fast, neither side should get GPUs that the other could use better.
            unlimited_s = self.model.step_s(self.model.rollout_of_gpus(counts.astype(np.float64)), train_s)
            rest_s = np.where(is_limited, unlimited_s, rest_s)
        degrees = self.sets.degrees(counts)
        order = np.lexsort((rest_s, step_s))
        _, first = np.unique(np.stack([option, degrees])[:, order], axis=1, return_index=True)
        kept = order[first]
        self.found.append(_Found(option[kept], counts[kept], step_s[kept], rest_s[kept]))
        self.num_plans += len(counts)
        self.best_s = min(self.best_s, float(step_s.min()))

    def _ask(self, option: int, bound_s: float) -> None:
        """Ask for faster and faster sets beside this trainer until there is none."""
        from libra.planner.milp import set_within  # scipy.optimize takes longer to load than a small search

        while bound_s < (target_s := self.best_s * (1 - CLOSE_ENOUGH)):
            train_gpus, train_s = int(self.train_gpus[option]), float(self.train_s[option])
            counts = set_within(self.model, self.sets, train_gpus, train_s, target_s)
            if counts is None:
                bound_s = target_s
                break
            before_s = self.best_s
            self._evaluate(np.array([option]), counts[None])
            if self.best_s >= before_s:
                # The solver's tolerance means that it had nothing better. An overflowing KV cache proves nothing.
                one = counts[None].astype(np.float64)
                if np.array_equal(self.model.rollout(one), self.model.least_rollout(one)):
                    bound_s = target_s
                break
        self.lower_s = min(self.lower_s, bound_s)

    def solution(self, current: Plan | None, num_best: int) -> Solution:
        """What was found."""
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
        leaders = [self._plan(found, row) for row in _first_that_differ(found, order, num_best)]
        runners_up: list[RunnerUp] = []
        for row in self._others(found, order):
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
        """Return the plan, or its replicas beside a shallower pipeline that is about as fast."""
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

    def _others(self, found: _Found, order: Ints) -> list[int]:
        """Rows of the best plans with fewer and with more train GPUs, and with each other choice of degrees."""
        train_gpus = self.train_gpus[found.option]
        side = np.sign(train_gpus - train_gpus[order[0]])
        degrees = self.sets.degrees(found.counts)
        first: dict[tuple[str, int], int] = {}
        for place, row in enumerate(order.tolist()):
            first.setdefault(("side", int(side[row])), place)
            first.setdefault(("degrees", int(degrees[row])), place)
        # Both sides are always told; of the other choices of degrees the best ones.
        sides = [first[kind] for kind in (("side", -1), ("side", 1)) if kind in first]
        places = dict.fromkeys([*sides, *sorted(first.values())])
        places.pop(0)
        return [int(order[place]) for place in sorted(list(places)[:NUM_RUNNERS_UP])]


def _first_that_differ(found: _Found, order: Ints, num: int) -> list[int]:
    """Rows of the fastest plans. Beside each trainer, one of those that are as fast as each other: they have the same
    large replicas, and which small ones stand beside them makes no difference."""
    rows: dict[tuple[int, int], int] = {}
    for row in order.tolist():
        step_s = float(found.step_s[row])
        if len(rows) == num or not isfinite(step_s):
            break
        as_fast = round(log(step_s) / CLOSE_ENOUGH)
        rows.setdefault((int(found.option[row]), as_fast), row)
    return list(rows.values())
