"""The report sections on a run's GPU reallocations: their predicted gains, actual gains and costs."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from libra.record.derived.cluster import ROLLED_BACK
from libra.record.frames import Frame, changes_of_plan
from sim.results.explaining.changes import change_lines
from sim.results.labels import number
from sim.results.report import page
from sim.results.shown_run import ShownRun
from sim.results.text import markup

_HEAD: Final = (
    "in force [s]",
    "plan",
    "reason",
    "step before [s]",
    "predicted",
    "step after [s]",
    "predicted",
    "gain a step [%]",
    "predicted",
    "switching [s]",
    "trainer paused [s]",
    "lost [s of all GPUs]",
)
_LOAN_HEAD: Final = (
    "from [s]",
    "replicas on loan",
    "reason",
    "GPUs that train",
    "waited [s]",
    "trainer paused [s]",
)


class _Resize(NamedTuple):
    asked_s: float
    started_s: float
    finished_s: float
    lent: tuple[int, ...]
    num_gpus: int
    reason: str


def plan_sections(run: ShownRun) -> Iterator[str]:
    """Yield the HTML sections on a run's GPU reallocations, omitting empty sections.

    They cover the planner's applied and declined GPU plans, the benefit of simulating candidate plans, and
    rollout replicas lent to the trainer.
    """
    changes, plans = changes_of_plan(run.record), run.plans.set_index("plan_id")
    resizes = _resizes(run)
    notes = [line.strip() for line in change_lines(run.record)]
    if len(changes):
        lost = float(np.sum(changes["lost_s"].to_numpy())) / run.record.end_s
        notes.append(
            "Before and after are means of three to ten steps that were generated under one plan; lengths that "
            f"drift are part of the difference. GPUs that were on their way meanwhile are "
            f"{number(100 * lost)} % of the run's GPU time."
        )
    declined = plans[plans["declined"].notna()]
    notes += [_describe_declined_plan(plan) for _, plan in declined.iterrows()]
    simulated = plans[plans["modelled_plan_s"].notna()]
    if len(simulated):
        notes.append(_gain_of_simulating(simulated))
    table = page.scroll(markup(list(_HEAD), _rows(changes, plans, resizes), left=3)) if len(changes) else ""
    if notes:
        yield page.section("Plans", table, page.notes(notes))
    if loans := _loan_rows(resizes):
        yield page.section("Loans", page.scroll(markup(list(_LOAN_HEAD), loans, left=3)))


def _describe_declined_plan(plan: Frame) -> str:
    reason: str = plan["declined"]
    if reason.startswith(ROLLED_BACK):
        return f"Begun at {number(plan['ready_s'])} s, and {reason}."
    return f"Declined at {number(plan['ready_s'])} s: {reason}."


def _resizes(run: ShownRun) -> list[_Resize]:
    if "TrainerResized" not in run.record.event_times["type"].unique():
        return []
    events: Frame = run.record.events
    ended = events[events["type"] == "TrainerResized"]
    actions: Frame = run.record.actions.set_index("action_id")
    found: list[_Resize] = []
    for _, event in ended.iterrows():
        action = actions.loc[event["closes"]]
        times = action["t_s"], event["started_s"], event["finished_s"]
        found.append(_Resize(*times, tuple(action["lent"]), int(sum(action["node_gpus"])), action["reason"]))
    return found


def _loan_rows(resizes: list[_Resize]) -> list[list[str]]:
    """Return a table row for each change in the set of replicas lent to the trainer."""
    rows: list[list[str]] = []
    lent: tuple[int, ...] = ()
    for each in resizes:
        if each.lent != lent:
            lent = each.lent
            figures = (each.num_gpus, each.started_s - each.asked_s, each.finished_s - each.started_s)
            replicas = ", ".join(map(str, lent)) or "none"
            rows.append([number(each.finished_s), replicas, each.reason, *map(number, figures)])
    return rows


def _rows(changes: Frame, plans: Frame, resizes: list[_Resize]) -> list[list[str]]:
    rows: list[list[str]] = []
    for plan_id, change in changes.iterrows():
        plan = plans.loc[plan_id]
        before_s, after_s = change["before_s"], change["after_s"]
        predicted_before_s, predicted_after_s = change["predicted_before_s"], change["predicted_after_s"]
        figures = (
            before_s,
            predicted_before_s,
            after_s,
            predicted_after_s,
            100 * (1 - after_s / before_s),
            100 * (1 - predicted_after_s / predicted_before_s),
            change["applied_s"] - change["ready_s"],
            sum(
                each.finished_s - each.started_s
                for each in resizes
                if change["ready_s"] <= each.finished_s <= change["applied_s"]
            ),
            change["lost_s"],
        )
        split = f"{plan['train_gpus']} train, {plan['rollout_tp']} roll out"
        rows.append([number(change["applied_s"]), split, plan["reason"], *map(number, figures)])
    return rows


def _gain_of_simulating(plans: Frame) -> str:
    """Describe how often simulation found a faster GPU plan than the planner's estimate, and by how much.

    `plans` has one row per planning pass that simulated its candidates.
    """
    others = plans[plans["step_s"] < plans["modelled_plan_s"]]
    text = f"{len(plans)} searches simulated their best plans, and {len(others)} took another than the model's choice"
    if not len(others):
        return f"{text}."
    gain = 1 - (others["step_s"] / others["modelled_plan_s"]).mean()
    return f"{text}, with steps that simulate {number(100 * gain)} % shorter."
