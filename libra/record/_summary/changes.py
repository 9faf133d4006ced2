"""Estimates what a run's changes of plan gained, from its own steps alone.

Only comparable steps count: their samples were all generated under one plan, and after the first step. Other steps
train on a pipeline that is still filling, or on batches that piled up during a change. Up to `NEAR_STEPS` of them are
taken on each side, because lengths drift.
"""

from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.core._averages import mean
from libra.record.derived.cluster import ROLES
from libra.record.derived.columns import Columns

NEAR_STEPS: Final = 10
_FEWEST_STEPS: Final = 3
_TOKENS_WITHIN: Final = 0.15
"""Batches whose sizes differ by a larger share would compare workloads, and not plans."""

NO_CHANGES: Final = {"num_plan_changes": 0.0, "plan_gain_predicted": nan, "plan_gain_realised": nan}
"""What a summary says of changes where there was none."""


def plan_changes(plans: Mapping[str, Any], steps: Mapping[str, Any], pools: Mapping[str, Any]) -> Columns:
    """Return one entry for each change, in order, from the columns of these tables.

    plan_id; ready_s, applied_s: when it was found and came into force; predicted_before_s, predicted_after_s: seconds
    of a step, as the decision had them; before_s, after_s: of comparable steps, nan for too few; lost_s: GPU time in
    transition meanwhile, as seconds of the whole cluster; saved_s: by how much the steps up to the next change, with
    the pause, were shorter than at the earlier pace, nan if they cannot be compared; saved_share: the same, of the
    time that the run would have taken without its changes.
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
        if len(before) >= _FEWEST_STEPS:
            before_s[i] = mean(lengths_s[before])
        if len(after) >= _FEWEST_STEPS:
            after_s[i] = mean(lengths_s[after])
        # The steps cannot tell a loan's effect from that of a plan.
        if np.isnan(before_s[i] + after_s[i]) or np.any(pools["lent_gpus"]):
            continue
        affected = (finished_s > ready_s) & (finished_s <= until_s[i])
        growth = steps["num_tokens"][affected].mean() / max(1.0, steps["num_tokens"][before].mean())
        if abs(growth - 1) <= _TOKENS_WITHIN:
            saved_s[i] = np.sum(before_s[i] - lengths_s[affected])
    saved_share = saved_s / (lengths_s.sum() + saved_s.sum())
    measured = {"before_s": before_s, "after_s": after_s, "lost_s": lost_s}
    return out | measured | {"saved_s": saved_s, "saved_share": saved_share}


def change_figures(changes: Columns) -> dict[str, float]:
    """Return the summary's figures. The realised gain is nan unless that of every change is known."""
    if not len(changes["plan_id"]):
        return dict(NO_CHANGES)
    predicted = 1.0 - changes["predicted_after_s"] / changes["predicted_before_s"]
    figures = (float(len(predicted)), mean(predicted), float(changes["saved_share"].sum()))
    return dict(zip(NO_CHANGES, figures, strict=True))


def describe_changes(figures: Mapping[str, float]) -> str:
    """Return what the changes of a run without twins gained, or an empty text if it had none."""
    if figures.get("gpu_lent_share", 0) > 0:
        return "the run cannot tell what its loans gained; simulate it, or repeat it without them"
    if not figures.get("num_plan_changes", 0) > 0:
        return ""
    subject, gain = counted(int(figures["num_plan_changes"]), 0), figures["plan_gain_realised"]
    if gain != gain:
        return (
            f"the run cannot tell what {subject} gained; that takes {_FEWEST_STEPS} comparable steps on each side, "
            "with batches of similar size"
        )
    return (
        f"{subject} {saved_or_cost(gain)} about {100 * abs(gain):.1f} % of the time, pauses included, "
        "going by the steps on each side"
    )


def counted(num_changes: int, num_loans: int) -> str:
    """Return these numbers of changes of plan and of loans in words."""
    changes = "1 change of plan" if num_changes == 1 else f"{num_changes} changes of plan"
    loans = "1 loan" if num_loans == 1 else f"{num_loans} loans"
    return " and ".join(text for text, count in ((changes, num_changes), (loans, num_loans)) if count)


def saved_or_cost(saved: float) -> str:
    """Return the verb for a gain of this sign."""
    return "saved" if saved >= 0 else "cost"


def predicted_loss(current_step_s: float, step_s: float) -> str:
    """Return the warning for a plan that is applied against its prediction, or an empty text."""
    if not step_s > current_step_s > 0:
        return ""
    return (
        f"a forced change of plan is predicted to make steps {100 * (step_s / current_step_s - 1):.1f} % longer: "
        f"{step_s:,.1f} s instead of {current_step_s:,.1f} s"
    )


def _comparable(steps: Mapping[str, Any], since_s: float, until_s: float) -> npt.NDArray[np.intp]:
    """Return the indices of the steps that were generated and trained on between these times."""
    finished_s = steps["finished_s"]
    # No token is older than the step that made its weights, whose index this is.
    made_by = np.arange(len(finished_s)) - 1 - np.nan_to_num(steps["staleness_max"], nan=len(finished_s))
    is_warm = made_by >= 0
    generated_s = finished_s[np.maximum(made_by, 0).astype(int)]
    return np.flatnonzero(is_warm & (generated_s >= since_s) & (finished_s <= until_s))


def _in_transition_s(pools: Mapping[str, Any], begin_s: float, end_s: float) -> float:
    """Between these times, GPU seconds in transition over all GPUs."""
    if not len(pools["t_s"]):
        return nan
    bounds = np.clip(np.append(pools["t_s"], np.inf), begin_s, end_s)
    num_gpus = sum(pools[f"{role}_gpus"][0] for role in ROLES)
    return float(np.diff(bounds) @ pools["transition_gpus"]) / num_gpus
