"""Helpers for comparing a colocated job with the best colocated and disaggregated plans."""

import sys
from dataclasses import dataclass, replace
from typing import Any

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.job.planning import plan_settings
from libra.job.resolved import Resolved
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.search import Solution, solve
from libra.planner.sharing import SharedModel, best_shared
from libra.planner.step_model import Prediction
from sim.searches.setups import sync_setting

_OPEN_SIZES = dict.fromkeys(("train_tp_size", "train_pp_size", "train_dp_size", "train_ep_size"), 0)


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
            print("note: the sizes under trainer leave no split, so splits have other sizes", file=sys.stderr)
        return found


def split_settings(document: Document, resolved: Resolved) -> dict[str, Any]:
    """Return the config overrides that turn a colocated job into a disaggregated one.

    They preserve the job's weight sync mode, whose default would otherwise change with `colocate`.
    """
    return {"colocate": False, **sync_setting(resolved.experiment.cost.sync.mode, document, resolved)}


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
