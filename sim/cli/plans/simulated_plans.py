"""Estimates the job under the analytical model's best plans, for `plan --simulate`, and prints the results."""

import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, Final

from libra.core.errors import UserError
from libra.job.planning import plan_settings
from libra.job.resolved import Resolved, to_plain
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.search import Solution
from libra.planner.step_model import StepModel
from libra.record.summary.definitions import OF_JOBS
from libra.record.summary.duration_text import describe_duration
from sim.cli.plans.candidates import colocated_candidates, promising
from sim.cli.plans.colocated_plans import Option
from sim.results.judging import judge
from sim.results.text import columns_of_text
from sim.runner.evaluation.steps import FIXED_PLAN, drawn_source
from sim.runner.measuring import Measurement, measure, usual_scale

MAX_PLAN: Final = 90
"""The maximum width of a plan's description in a table, in characters."""

_SPLIT: Final = {"colocate": False}


@dataclass(slots=True)
class PlanSimulations:
    """Measures a job under each plan at most once, without replanning or faults.

    Attributes:
        has_history: Whether trajectories are drawn from `sizes`, instead of the job's own workload.
    """

    job: Resolved
    problem: Problem
    sizes: TrajectorySizes
    has_history: bool
    _known: dict[tuple[Plan, bool], Measurement] = field(default_factory=dict[tuple[Plan, bool], Measurement])

    def measured(self, plan: Plan, further: dict[str, Any]) -> Measurement:
        """Return the job's measurement under a plan, with `further` config overrides."""
        if (key := (plan, bool(further.get("colocate")))) not in self._known:
            self._known[key] = found = self._measure(plan, _SPLIT | further)
            if found.error:  # The planner's memory model is coarser than the job's validation.
                print(f"note: {plan} cannot run: {found.error}", file=sys.stderr)
        return self._known[key]

    def _measure(self, plan: Plan, further: dict[str, Any]) -> Measurement:
        cluster = {
            "cluster.num_nodes": self.problem.num_nodes,
            "cluster.gpus_per_node": self.problem.gpus_per_node,
        }
        job, workload = self.job, None
        if self.has_history:
            workload = drawn_source(job, self.sizes, self.problem.kept_share, job.experiment.total_steps)
        settings = cluster | further | FIXED_PLAN | plan_settings(plan)
        return measure(job, settings, scale=usual_scale(job.experiment), workload=workload)

    def best_split(self, solution: Solution, current: Plan | None) -> tuple[Plan, dict[str, Any]]:
        """Measure the solver's best plans and the `current` one, and print their step times.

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
        """Measure `options` and up to `count` more colocated plans, and print their step times.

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
        candidates = colocated_candidates(self.problem, self.sizes, count)
        timed = [(plan, each.step_s) for plan, each in candidates.items() if plan not in known]
        plans = promising(timed, min(each.prediction.step_s for each in options))
        return [Option(f"colocated, {plan}", plan, candidates[plan], {"colocate": True}) for plan in plans]

    def conclude(self, best: Option, configured: Option | None) -> dict[str, Any]:
        """Print how long the job takes with the best plan, and its gain. Return the content for the JSON output."""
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
    """Return the index of the fastest measurement if it clearly beats the first that worked, and else of that one."""
    working = _working(found)
    first, fastest = working[0], min(working, key=lambda i: _step_s(found[i]))
    return fastest if judge([(found[first], found[fastest])], "step_s").is_gain else first


def plan_content(plan: Plan) -> dict[str, Any]:
    """Convert a plan to a JSON-serializable dict."""
    return {"train_gpus": plan.train_gpus, "rollout_gpus": plan.rollout_gpus, **to_plain(plan)}
