"""Estimates the time that a run saved by changing its GPU allocation, from step times before and after.

Only steps whose samples were all generated under one allocation, after the first train step, are compared.
Other steps would mislead, because the pipeline is still filling or batches queued up during the change. At
most `NEAR_STEPS` steps on each side of a change are used, because output lengths drift over a run.
"""

from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.core.averages import mean
from libra.record.derived.cluster import ROLES
from libra.record.derived.columns import Columns

NEAR_STEPS: Final = 10
_MIN_COMPARABLE_STEPS: Final = 3
_BATCH_TOKENS_TOLERANCE: Final = 0.15
"""The largest relative difference in tokens per batch at which step times are still compared.

Beyond it, the comparison would reflect the workloads rather than the plans.
"""

NO_CHANGES: Final = {"num_plan_changes": 0.0, "plan_gain_predicted": nan, "plan_gain_realised": nan}
"""The plan change metrics of a run whose GPU allocation plan never changed."""


def plan_changes(plans: Mapping[str, Any], steps: Mapping[str, Any], pools: Mapping[str, Any]) -> Columns:
    """Return the predicted and measured effect of each change of the GPU allocation plan, in order.

    Returns:
        plan_id, ready_s, applied_s: The new plan, when it was found and when it took effect.
        predicted_before_s, predicted_after_s: The step times that the planner predicted.
        before_s, after_s: The mean measured times of nearby steps that ran entirely under the old and the new
            plan, or nan if there are too few.
        lost_s: The GPU-seconds spent switching plans, divided by the cluster's GPU count.
        saved_s: The time saved until the next change, compared with steps of `before_s`, net of the pause. It
            is nan if there are too few steps, batch sizes differ too much, or the trainer ever borrowed GPUs.
        saved_share: `saved_s` as a fraction of the run's estimated duration without any changes.
    """
    applied = np.flatnonzero((plans["status"] == "applied") & (plans["plan_id"] > 0))
    out: Columns = {name: plans[name][applied] for name in ("plan_id", "ready_s", "applied_s")}
    out["predicted_before_s"] = plans["current_step_s"][applied]
    out["predicted_after_s"] = plans["step_s"][applied]
    before_s, after_s, lost_s, saved_s = (np.full(len(applied), nan) for _ in range(4))
    since_s = np.append(0.0, out["applied_s"][:-1])
    until_s = np.append(out["ready_s"][1:], np.inf)
    finished_s = steps["finished_s"]
    lengths_s = np.diff(finished_s, prepend=0.0)  # A step lasts from the end of the one before.
    for i, (ready_s, applied_s) in enumerate(zip(out["ready_s"], out["applied_s"], strict=True)):
        before = _comparable(steps, since_s[i], ready_s)[-NEAR_STEPS:]
        after = _comparable(steps, applied_s, until_s[i])[:NEAR_STEPS]
        lost_s[i] = _in_transition_s(pools, ready_s, applied_s)
        if len(before) >= _MIN_COMPARABLE_STEPS:
            before_s[i] = mean(lengths_s[before])
        if len(after) >= _MIN_COMPARABLE_STEPS:
            after_s[i] = mean(lengths_s[after])
        # Step times cannot separate the effect of lent GPUs from that of a plan.
        if np.isnan(before_s[i] + after_s[i]) or np.any(pools["lent_gpus"]):
            continue
        affected = (finished_s > ready_s) & (finished_s <= until_s[i])
        growth = steps["num_tokens"][affected].mean() / max(1.0, steps["num_tokens"][before].mean())
        if abs(growth - 1) <= _BATCH_TOKENS_TOLERANCE:
            saved_s[i] = np.sum(before_s[i] - lengths_s[affected])
    saved_share = saved_s / (lengths_s.sum() + saved_s.sum())
    measured = {"before_s": before_s, "after_s": after_s, "lost_s": lost_s}
    return out | measured | {"saved_s": saved_s, "saved_share": saved_share}


def change_metrics(changes: Columns) -> dict[str, float]:
    """Return summary metrics of GPU allocation changes: their count, and the fraction of time saved.

    The saving is given as predicted and as measured. The latter is nan unless it is known for every change.
    """
    if not len(changes["plan_id"]):
        return dict(NO_CHANGES)
    predicted = 1.0 - changes["predicted_after_s"] / changes["predicted_before_s"]
    metrics = (float(len(predicted)), mean(predicted), float(changes["saved_share"].sum()))
    return dict(zip(NO_CHANGES, metrics, strict=True))


def describe_changes(metrics: Mapping[str, float]) -> str:
    """Describe the time that a run saved by changing its GPU allocation, or return "" if it never did.

    This is for runs without a simulated baseline. If the trainer borrowed rollout GPUs, the text says that
    the gain is unknown.
    """
    if metrics.get("gpu_lent_share", 0) > 0:
        return "the run cannot tell what its loans gained; simulate it, or repeat it without them"
    if not metrics.get("num_plan_changes", 0) > 0:
        return ""
    subject, gain = counted(int(metrics["num_plan_changes"]), 0), metrics["plan_gain_realised"]
    if gain != gain:
        return (
            f"the run cannot tell what {subject} gained; that takes {_MIN_COMPARABLE_STEPS} comparable steps "
            "on each side, "
            "with batches of similar size"
        )
    return (
        f"{subject} {saved_or_cost(gain)} about {100 * abs(gain):.1f} % of the time, pauses included, "
        "going by the steps on each side"
    )


def counted(num_changes: int, num_loans: int) -> str:
    """Format the counts as a phrase, such as "2 changes of plan and 1 loan"."""
    changes = "1 change of plan" if num_changes == 1 else f"{num_changes} changes of plan"
    loans = "1 loan" if num_loans == 1 else f"{num_loans} loans"
    return " and ".join(text for text, count in ((changes, num_changes), (loans, num_loans)) if count)


def saved_or_cost(saved: float) -> str:
    """Return "saved" for a non-negative gain, and "cost" otherwise."""
    return "saved" if saved >= 0 else "cost"


def predicted_loss(current_step_s: float, step_s: float) -> str:
    """Return a warning if a forced GPU reallocation is predicted to slow train steps, or "" otherwise."""
    if not step_s > current_step_s > 0:
        return ""
    return (
        f"a forced change of plan is predicted to make steps {100 * (step_s / current_step_s - 1):.1f} % longer: "
        f"{step_s:,.1f} s instead of {current_step_s:,.1f} s"
    )


def _comparable(steps: Mapping[str, Any], since_s: float, until_s: float) -> npt.NDArray[np.intp]:
    """Return the indices of the train steps whose rollout and training both lie within this interval."""
    finished_s = steps["finished_s"]
    # The index of the step that produced each batch's oldest weights. No token of the batch predates it.
    made_by = np.arange(len(finished_s)) - 1 - np.nan_to_num(steps["staleness_max"], nan=len(finished_s))
    is_warm = made_by >= 0
    generated_s = finished_s[np.maximum(made_by, 0).astype(int)]
    return np.flatnonzero(is_warm & (generated_s >= since_s) & (finished_s <= until_s))


def _in_transition_s(pools: Mapping[str, Any], begin_s: float, end_s: float) -> float:
    """Return the GPU-seconds spent switching roles in this interval, divided by the total GPU count."""
    if not len(pools["t_s"]):
        return nan
    bounds = np.clip(np.append(pools["t_s"], np.inf), begin_s, end_s)
    num_gpus = sum(pools[f"{role}_gpus"][0] for role in ROLES)
    return float(np.diff(bounds) @ pools["transition_gpus"]) / num_gpus
