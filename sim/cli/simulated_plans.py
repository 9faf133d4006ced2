"""Simulates the GPU plans that the analytical model ranks best, for `plan --simulate`, and prints the results.

Unless `--simulate` gives the number of plans, a budget on the total simulated agent turns limits it.
"""

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isfinite
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.job.planning import plan_settings
from libra.job.resolved import Resolved, to_plain
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan, Problem
from libra.planner.search import SharedModel, Solution, best_shared, solve
from libra.planner.step_model import Prediction, StepModel
from libra.record.summary.definitions import OF_JOBS
from libra.record.summary.text import describe_duration
from sim.results.judging import judge
from sim.results.text import columns_of_text
from sim.runner.estimating import expected_steps
from sim.runner.measuring import Measurement, measure, usual_scale
from sim.runner.plan_steps import FIXED_PLAN, drawn_source
from sim.searches.setups import sync_setting

DEFAULT_PLANS: Final = 3
_TURN_BUDGET: Final = 400_000
"""The default budget of agent turns across all simulations of one `plan` command."""
_MAX_SLOWDOWN_RATIO: Final = 1.3
"""The ratio to the best predicted step time above which an extra colocated plan is not simulated.

The analytical model's error is smaller than this.
"""

_OPEN_SIZES = dict.fromkeys(("train_tp_size", "train_pp_size", "train_dp_size", "train_ep_size"), 0)

MAX_PLAN: Final = 90
"""The maximum width of a plan's description in a table, in characters."""

_SPLIT: Final = {"colocate": False}


def affordable_plans(job: Resolved, sizes: TrajectorySizes, *, colocates: bool) -> int:
    """Return how many candidate plans to simulate by default, within a budget of simulated agent turns.

    The count covers only disaggregated plans, and excludes the plan in the user's config.

    Args:
        colocates: Whether an equal number of colocated plans must also fit the budget.
    """
    batch_size = job.experiment.batch_size / usual_scale(job.experiment)
    num_plans = int(_TURN_BUDGET / (expected_steps(job) * batch_size * sizes.num_turns.mean())) - 1
    return max(0, min(DEFAULT_PLANS, num_plans // 2 if colocates else num_plans))


def _colocated_candidates(problem: Problem, sizes: TrajectorySizes, count: int) -> dict[Plan, Prediction]:
    """Return up to `count` varied colocated plans to simulate, starting with the predicted fastest.

    Plans are grouped by rollout TP size and by whether the trainer uses all GPUs. Only the best of each group
    is considered, because the analytical model ranks plans well within a group. Among the runners-up,
    trainers on all GPUs come first, because the model is too optimistic about smaller trainers.
    """
    best = best_shared(problem, sizes)
    if best is None:
        return {}
    model = SharedModel(problem, sizes)
    plans = model.plans()
    predicted = dict(zip(plans, model.predict_all(plans), strict=True))
    by_kind: dict[tuple[int, bool], Plan] = {_kind(best[0]): best[0]}
    for plan in sorted(predicted, key=lambda each: predicted[each].step_s):
        by_kind.setdefault(_kind(plan), plan)
    first, *others = promising(((plan, predicted[plan].step_s) for plan in by_kind.values()), best[1].step_s)
    others.sort(key=lambda plan: plan.train_gpus < plan.rollout_gpus)
    return {plan: predicted[plan] for plan in [first, *others][:count]}


def promising(timed: Iterable[tuple[Plan, float]], best_s: float) -> list[Plan]:
    """Return the plans worth simulating: those predicted within `_MAX_SLOWDOWN_RATIO` times `best_s`.

    Args:
        timed: Each plan with its predicted step time in seconds.
    """
    return [plan for plan, step_s in timed if step_s <= _MAX_SLOWDOWN_RATIO * best_s]


def _kind(plan: Plan) -> tuple[int, bool]:
    return plan.rollout_tp[0], plan.train_gpus < plan.rollout_gpus


@dataclass(frozen=True, slots=True)
class Option:
    """A named GPU allocation plan and its predicted times, shown as one row of the `plan` table.

    Attributes:
        further: Extra config overrides that the plan needs, such as `colocate`.
    """

    name: str
    plan: Plan
    prediction: Prediction
    further: dict[str, Any]

    @property
    def is_colocated(self) -> bool:
        """Whether the trainer shares GPUs with the rollout replicas."""
        return bool(self.further.get("colocate"))

    @property
    def settings(self) -> dict[str, Any]:
        """All config overrides that apply this plan, by dotted key."""
        return plan_settings(self.plan) | self.further


def best_split(problem: Problem, sizes: TrajectorySizes, num_best: int) -> Solution | UserError:
    """Return the best disaggregated GPU allocation, or the error that explains why none fits.

    The trainer's configured TP, PP, DP and EP sizes may take up every GPU, as in a colocated job. So if
    nothing fits, the search is retried with those sizes left free.
    """
    try:
        return solve(problem, sizes, num_best=num_best)
    except UserError as error:
        opened = replace(problem.trainer, **_OPEN_SIZES)
        if opened == problem.trainer:
            return error
        found = best_split(replace(problem, trainer=opened), sizes, num_best)
        if isinstance(found, Solution):
            say(
                [
                    Finding.note(
                        "other_sizes", "the sizes under trainer leave no split, so splits have other sizes"
                    )
                ]
            )
        return found


def split_settings(document: Document, resolved: Resolved) -> dict[str, Any]:
    """Return the config overrides that turn a colocated job into a disaggregated one.

    They preserve the job's weight sync mode, whose default would otherwise change with `colocate`.
    """
    return {"colocate": False, **sync_setting(resolved.experiment.cost.sync.mode, document, resolved)}


def cluster_settings(problem: Problem) -> dict[str, Any]:
    """Return the config overrides that give a job the cluster that was planned for."""
    return {"cluster.num_nodes": problem.num_nodes, "cluster.gpus_per_node": problem.gpus_per_node}


def colocated_options(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None, name: str
) -> list[Option]:
    """Return table rows for the best colocated plan and for the job's `current` plan, if any.

    The row of `current` is labelled `name`. If `current` is also the best plan, it appears only once.
    """
    shared, found = {"colocate": True}, best_shared(problem, sizes)
    options = [] if found is None or found[0] == current else [Option("best colocated", *found, shared)]
    if current is not None:
        options.append(Option(name, current, SharedModel(problem, sizes).predict(current), shared))
    return options


@dataclass(slots=True)
class PlanSimulations:
    """Simulates a job under each candidate GPU plan, without replanning or faults, and caches the results.

    Attributes:
        has_history: Whether trajectories are drawn from `sizes`, instead of the job's own workload.
    """

    job: Resolved
    problem: Problem
    sizes: TrajectorySizes
    has_history: bool
    _known: dict[tuple[Plan, bool], Measurement] = field(default_factory=dict[tuple[Plan, bool], Measurement])

    def measured(self, plan: Plan, further: dict[str, Any]) -> Measurement:
        """Return the job's simulated metrics under `plan` and the extra config overrides `further`, with caching."""
        if (key := (plan, bool(further.get("colocate")))) not in self._known:
            self._known[key] = found = self._measure(plan, _SPLIT | further)
            if found.error:  # The planner's memory model is coarser than the job's validation.
                say([Finding.note("infeasible_plan", f"{plan} cannot run: {found.error}")])
        return self._known[key]

    def _measure(self, plan: Plan, further: dict[str, Any]) -> Measurement:
        job, workload = self.job, None
        if self.has_history:
            workload = drawn_source(job, self.sizes, self.problem.kept_share, job.experiment.total_steps)
        settings = cluster_settings(self.problem) | further | FIXED_PLAN | plan_settings(plan)
        return measure(job, settings, scale=usual_scale(job.experiment), workload=workload)

    def best_split(self, solution: Solution, current: Plan | None) -> tuple[Plan, dict[str, Any]]:
        """Simulate the solver's best disaggregated plans and the `current` plan, and print their step times.

        Returns:
            The predicted best plan, unless another is clearly faster, and the content for the JSON output.

        Raises:
            UserError: If no plan can be simulated.
        """
        began_s = time.process_time()
        plans = list(dict.fromkeys((*solution.best, *(() if current is None else (current,)))))
        found = [self.measured(plan, {}) for plan in plans]
        cpu_s, choice = time.process_time() - began_s, _choice(found)
        model = StepModel(self.problem, self.sizes)
        # The problem may assume a different layout for the current plan's replicas, so reuse its prediction.
        known = {current: solution.current}
        predicted_s = [(known.get(plan) or model.predict(plan)).step_s for plan in plans]
        order = sorted(_working(found), key=lambda i: _step_s(found[i]))
        rows = [[str(plans[i]), f"{_step_s(found[i]):,.1f}", f"{predicted_s[i]:,.1f}"] for i in order]
        table = columns_of_text([["plan", "simulated s", "predicted s"], *rows], left=1, max_cell=MAX_PLAN)
        outcome = "the best plan stands: none simulates clearly faster"
        print(*table, f"simulation takes another plan: {plans[choice]}" if choice else outcome, sep="\n")
        print(f"{len(plans)} plans simulated in {cpu_s:.1f} CPU s", file=sys.stderr)
        return plans[choice], {
            "num_steps": round(sum(found[i].metrics["num_train_steps"] for i in order) / len(order)),
            "cpu_s": cpu_s,
            "choice": choice,
            "plans": [
                {
                    "plan": plan_content(plan),
                    "settings": plan_settings(plan),
                    "predicted_step_s": seconds,
                    "simulated_step_s": None if each.error else _step_s(each),
                }
                for plan, seconds, each in zip(plans, predicted_s, found, strict=True)
            ],
        }

    def fastest(self, options: list[Option], count: int) -> tuple[Option, list[dict[str, Any]]]:
        """Simulate `options` and up to `count` more colocated plans, and print their step times.

        Returns:
            The fastest option, and the content for the JSON output.

        Raises:
            UserError: If no plan can be simulated.
        """
        options = [*options, *self._further_options(options, count)]
        found = [self.measured(each.plan, each.further) for each in options]
        timed = [(options[i], _step_s(found[i])) for i in _working(found)]
        print("simulated:", *(f"{seconds:9,.1f} s  {each.name}" for each, seconds in timed), sep="\n")
        content = [
            {"name": each.name, "settings": each.settings, "simulated_step_s": seconds}
            for each, seconds in timed
        ]
        return min(timed, key=lambda pair: pair[1])[0], content

    def _further_options(self, options: list[Option], count: int) -> list[Option]:
        known = {each.plan for each in options if each.is_colocated}
        candidates = _colocated_candidates(self.problem, self.sizes, count)
        timed = [(plan, each.step_s) for plan, each in candidates.items() if plan not in known]
        plans = promising(timed, min(each.prediction.step_s for each in options))
        return [Option(f"colocated, {plan}", plan, candidates[plan], {"colocate": True}) for plan in plans]

    def conclude(self, best: Option, configured: Option | None) -> dict[str, Any]:
        """Print the job's duration with `best` and its gain over `configured`, and return both for `--json`."""
        found = self.measured(best.plan, best.further)
        steps = (
            self.job.experiment.total_steps if found.is_estimate else round(found.metrics["num_train_steps"])
        )
        duration = describe_duration([found.metrics], f"{steps:,} train steps")
        print(f"with it, {duration}{', on a scale model' * found.is_scaled}")
        figures = _known(found.metrics, OF_JOBS)
        content: dict[str, Any] = {
            "duration": figures | {"step_s": _step_s(found), "is_scaled": found.is_scaled}
        }
        given = configured and self.measured(configured.plan, configured.further)
        if given is None or given is found or given.error:
            return content
        gain = judge([(given, found)])
        print(f"its throughput is {gain.percent:+z.1f} % against the configured plan: {gain.speed}")
        ends = _known(gain.statistics, ("low_percent", "high_percent"))
        verdict = {
            "gain_percent": gain.percent,
            **ends,
            "margin_percent": gain.margin_percent,
            "verdict": gain.speed,
        }
        return content | {"against_configured": verdict}


def _known(values: Mapping[str, float], names: Sequence[str]) -> dict[str, float | None]:
    return {name: values[name] if isfinite(values[name]) else None for name in names}


def _step_s(found: Measurement) -> float:
    return found.metrics["step_s"]


def _working(found: list[Measurement]) -> list[int]:
    """Return the indices of the measurements that did not fail, or raise UserError if there are none."""
    if working := [i for i, each in enumerate(found) if not each.error]:
        return working
    raise UserError(f"no plan can be simulated: {found[0].error}", fix="--simulate 0 plans without it")


def _choice(found: list[Measurement]) -> int:
    """Return the index of the first successful simulation, or of the fastest if that one is clearly faster."""
    working = _working(found)
    first, fastest = working[0], min(working, key=lambda i: _step_s(found[i]))
    return fastest if judge([(found[first], found[fastest])], "step_s").is_gain else first


def plan_content(plan: Plan) -> dict[str, Any]:
    """Convert a plan to a JSON-serializable dict."""
    return {"train_gpus": plan.train_gpus, "rollout_gpus": plan.rollout_gpus, **to_plain(plan)}
