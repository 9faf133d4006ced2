"""Checks whether a simulated job has a much faster GPU layout, by simulating the planner's proposal."""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from libra.core.errors import UserError
from libra.job.findings.statement import PLACEMENT, placement_of
from libra.job.planning import configured_plan, plan_settings, problem_of, workload_sizes
from libra.job.policies.sections import section_key
from libra.job.resolved import Resolved
from libra.planner.search import solve
from libra.planner.sharing import SharedModel, best_shared
from libra.planner.step_model import predict
from libra.record.reader import Run
from sim.results.data.conditions import setting
from sim.results.data.job_differences import own_roles
from sim.results.explaining.reruns import baseline, remembered, rerun, variant
from sim.results.judging import judge

_MIN_GAIN: Final = 0.1
"""The minimum relative gain, both predicted and simulated, for a GPU layout to count as better."""
_QUEUE: Final = "max_queue_length"
_UNCONSTRAINED_SIZES: Final = {
    **dict.fromkeys(("train_tp_size", "train_pp_size", "train_dp_size", "train_ep_size"), 0),
    "train_cp_size": 1,
}


@dataclass(frozen=True, slots=True)
class BetterLayout:
    """A faster GPU layout: its description, and its relative throughput gain on the run's seed."""

    placement: str
    gain: float


def better_layout(run: Run) -> BetterLayout | None:
    """Return a GPU layout that is much faster than the run's, or None.

    Only fixed, user-chosen layouts with a trainer are checked. The check is skipped if the cost model was
    fitted to a recorded run, or the workload's files are missing.
    """
    is_chosen = PLACEMENT in (run.manifest.get("job") or {}).get("chosen", ())
    is_fixed = setting(run, "train_gpus") and not setting(run, "global_resource_planner.enabled")
    if is_chosen or not is_fixed or not run.manifest.get("cost_methods"):
        return None
    try:
        found = remembered(run, "layout", lambda: _try_plan(run))
    except (UserError, OSError):
        return None
    return BetterLayout(*found) if found else None


def _try_plan(run: Run) -> list[Any]:
    """Return the placement and the gain of the planner's layout, or [] if it is not much faster."""
    # Reading a result must not run user code, so substitute the default policies.
    common: dict[str, Any] = {section_key(role): {} for role in own_roles(run.config)}
    given = variant(run, common)
    if not (plan := _much_better_plan(given)):
        return []
    if plan["train_gpus"] == given.experiment.train_gpus and plan["colocate"] == given.experiment.colocate:
        # Only the placement is reported, so the gain must hold with the user's own trainer settings.
        plan = {key: value for key, value in plan.items() if not key.startswith("trainer.")}
    # A queue limit sized for many replicas would throttle a layout with fewer.
    if hasattr(given.policies["routing"].config, _QUEUE):
        plan[f"{section_key('routing')}.{_QUEUE}"] = given.experiment.max_concurrent_rollouts
    found = judge([(baseline(run, common), rerun(run, common | plan))])
    if not (found.is_gain and found.percent >= 100 * _MIN_GAIN):
        return []
    return [placement_of(variant(run, common | plan).tree()), found.percent / 100]


def _much_better_plan(resolved: Resolved) -> dict[str, Any]:
    """Return the settings of the planner's best disaggregated or colocated GPU layout.

    Returns {} unless the planner predicts a large gain over the current layout.
    """
    current, sizes, problem = (
        configured_plan(resolved.experiment),
        workload_sizes(resolved),
        problem_of(resolved),
    )
    assert current is not None
    if resolved.experiment.colocate:
        current_s = SharedModel(problem, sizes).predict(current).step_s
    else:
        current_s = predict(problem, current, sizes).step_s
    problem = replace(problem, trainer=replace(problem.trainer, **_UNCONSTRAINED_SIZES))
    options: list[tuple[float, dict[str, Any]]] = [(current_s / (1 + _MIN_GAIN), {})]
    with suppress(UserError):  # No disaggregated layout fits.
        split = solve(problem, sizes)
        options.append((split.prediction.step_s, {"colocate": False, **plan_settings(split.plan)}))
    if shared := best_shared(problem, sizes):
        options.append((shared[1].step_s, {"colocate": True, **plan_settings(shared[0])}))
    return min(options, key=lambda each: each[0])[1]
