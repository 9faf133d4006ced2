"""What was planned, and what came of it: rows of the table `plans`.

A plan is in force from the moment at which trainer and replicas are as it says, whoever has brought that about.
"""

from math import nan
from typing import Any, Final, TypeAlias

from libra.core.actions import SolvePlan
from libra.core.events import ActionFailed, PlanReady, RunStarted
from libra.core.plan_events import LAYOUT

Plan: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]
"""The trainer's layout, and the TP degree of each replica, largest first."""

_PREDICTED: Final = ("step_s", "train_s", "rollout_s", "current_step_s", "lower_bound_s", "solve_s")
_UNKNOWN: Final = -1
_MODELLED: Final = {"modelled_train_gpus": _UNKNOWN, "modelled_rollout_tp": None, "modelled_plan_s": nan}
"""Where nothing was simulated."""


class PlanRows:
    """The first row is the plan that the run began with, where the world tells of it."""

    def __init__(self) -> None:
        self._rows: list[dict[str, Any]] = []
        self._asked: dict[int, tuple[dict[str, Any], Plan]] = {}  # with what ran then, loans included
        self._first: tuple[tuple[int, ...], list[int]] | None = None
        self._open: tuple[dict[str, Any], Plan] | None = None  # found, and not in force yet

    def begin(self, event: RunStarted) -> None:
        """The trainer's part of the first plan."""
        if event.num_nodes:
            self._first = event.train_layout, []
            self._add("start", 0.0)

    def add_first(self, tp: int) -> None:
        """A replica that was there when the run began."""
        if self._first is not None:
            self._first[1].append(tp)

    def ask(self, action_id: int, action: SolvePlan, now_s: float) -> None:
        """A plan is searched for."""
        row = self._add(action.reason, now_s)
        self._asked[action_id] = row, (action.train_layout, action.rollout_tp)

    def _add(self, reason: str, now_s: float) -> dict[str, Any]:
        row: dict[str, Any] = {"plan_id": len(self._rows), "reason": reason, "status": "dropped"}
        row |= {"asked_s": now_s, "ready_s": nan, "applied_s": nan} | dict.fromkeys(_PREDICTED, nan)
        self._rows.append(row | _columns(None) | _MODELLED | {"declined": None})
        return self._rows[-1]

    def failed(self, event: ActionFailed, now_s: float) -> None:
        """Some action has failed; a search perhaps."""
        asked = self._asked.pop(event.closes, None)
        if asked is not None:
            asked[0].update({"ready_s": now_s, "status": event.kind.value})

    def found(self, event: PlanReady, now_s: float) -> None:
        """A search has ended. An older plan that is not in force yet is dropped."""
        row, running = self._asked.pop(event.closes)
        plan = event.train_layout, event.rollout_tp
        row |= _columns(plan) | {"ready_s": now_s} | {name: getattr(event, name) for name in _PREDICTED}
        if event.modelled_layout:
            modelled = _columns((event.modelled_layout, event.modelled_rollout_tp))
            row |= {f"modelled_{name}": modelled[name] for name in ("train_gpus", "rollout_tp")}
            row["modelled_plan_s"] = event.modelled_plan_s
        if plan == running:
            row |= {"status": "kept", "applied_s": now_s}
            self._open = None
        else:
            self._open = row, plan

    def decline(self, reason: str) -> None:
        """Why the plan that was just found is not applied."""
        if self._open is not None:
            self._open[0]["declined"] = reason
            self._open = None

    @property
    def waits(self) -> bool:
        """Whether a plan may come into force."""
        return self._open is not None

    def changed(self, current: Plan | None, now_s: float, *, just_found: bool) -> None:
        """What is in force now, None in the middle of a change. just_found: nothing was done for the plan yet."""
        if self._open is not None and self._open[1] == current:
            row, _ = self._open
            row |= {"status": "kept" if just_found else "applied", "applied_s": now_s}
            self._open = None

    def rows(self) -> list[dict[str, Any]]:
        """All of them, in the order in which they were asked for."""
        if self._first is not None:
            layout, replicas = self._first
            found = _columns((layout, tuple(sorted(replicas, reverse=True))))
            self._rows[0] |= found | {"status": "applied", "ready_s": 0.0, "applied_s": 0.0}
        return self._rows


def _columns(plan: Plan | None) -> dict[str, Any]:
    """The plan in numbers, unknown ones where there is none."""
    if plan is None:
        sizes = dict.fromkeys(("train_gpus", "rollout_gpus", *(f"train_{name}" for name in LAYOUT)), _UNKNOWN)
        return {**sizes, "rollout_tp": None}
    layout, replicas = plan
    numbers = layout or (0,) * len(LAYOUT)
    tp, pp, cp, dp, *_ = numbers
    return {
        "train_gpus": tp * pp * cp * dp,
        "rollout_gpus": sum(replicas),
        **{f"train_{name}": number for name, number in zip(LAYOUT, numbers, strict=True)},
        "rollout_tp": ":".join(map(str, replicas)),
    }
