"""`plan` for a colocated experiment: the best split beside the best colocated plan and the configured one."""

import sys
from dataclasses import dataclass, replace
from typing import Any

from libra.config.document import Document
from libra.config.planning import plan_settings
from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.search import Solution, solve
from libra.planner.sharing import SharedModel, best_shared
from libra.planner.step_model import Prediction
from sim.search.setups import sync_setting

_OPEN_SIZES = dict.fromkeys(("train_tp_size", "train_pp_size", "train_dp_size", "train_ep_size"), 0)


@dataclass(frozen=True, slots=True)
class Option:
    """A plan with its row's name, and the settings that it needs beyond `plan_settings`."""

    name: str
    plan: Plan
    prediction: Prediction
    further: dict[str, Any]

    @property
    def is_colocated(self) -> bool:
        """Whether its trainer shares the replicas' GPUs."""
        return bool(self.further.get("colocate"))

    @property
    def settings(self) -> dict[str, Any]:
        """All its key paths and values."""
        return plan_settings(self.plan) | self.further


def best_split(problem: Problem, sizes: TrajectorySizes, num_best: int) -> Solution | UserError:
    """Solve, or return why no split fits. Trainer sizes that were chosen for all GPUs yield if they leave none."""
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
    """What turns the experiment into a split with the same sync mode, whose default depends on `colocate`."""
    return {"colocate": False, **sync_setting(resolved.experiment.cost.sync.mode, document, resolved)}


def colocated_options(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None, name: str
) -> list[Option]:
    """The best colocated plan, and `current` under this name."""
    shared, found = {"colocate": True}, best_shared(problem, sizes)
    options = [] if found is None or found[0] == current else [Option("best colocated", *found, shared)]
    if current is not None:
        options.append(Option(name, current, SharedModel(problem, sizes).predict(current), shared))
    return options
