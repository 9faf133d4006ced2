"""Plans to simulate, as another process asks for it: JSON in, JSON out.

    {"schema_version": 1,
     "experiment": {...},           all that an experiment file may hold, such as `config` of a run's manifest
     "history": {"prompt_tokens": [...], "context_tokens": [...], "output_tokens": [...], "num_turns": [...],
                 "waits_s": [...]},
     "plans": [{"train_layout": [4, 1, 1, 2, 1, 1, 8192], "rollout_tp": [4, 2, 2]}, ...],
     "num_steps": 24}

History: `libra.planner.history.TrajectorySizes`; train_layout: `libra.core.events.LAYOUT`. The answer, in the
order of the plans, has null for one under which the steps do not come to their end:

    {"schema_version": 1, "step_s": [98.2, null, ...]}

Equal requests have equal answers. `libra.config.planning` writes what `answer_to` reads.
"""

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from math import isfinite
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np

from libra.config.document import Document
from libra.config.planning import SCHEMA_VERSION
from libra.config.resolve import resolve
from libra.config.validate import validate
from libra.core._parts import Part, Place
from libra.core.errors import UserError, changed
from libra.core.events import LAYOUT
from libra.planner.evaluation import NUM_STEPS
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from sim.model.config import SimConfig
from sim.runner._fitted_sizes import plan_warnings
from sim.runner.evaluation.steps import StepSimulator

_LARGEST: Final = 10**9
"""Tokens: no trajectory has as many, and sums of these are exact."""
_MOST_TURNS: Final = 10**7
"""Of a whole history: each takes memory."""
_MOST_STEPS: Final = 10_000
"""More would take days."""


@dataclass(frozen=True, slots=True)
class _Plan:
    train_layout: tuple[int, ...]
    rollout_tp: tuple[int, ...]

    def __post_init__(self) -> None:
        if len(self.train_layout) != len(LAYOUT):
            raise ValueError(f"train_layout must have {len(LAYOUT)} numbers: {', '.join(LAYOUT)}")


@dataclass(frozen=True, slots=True)
class _History:
    prompt_tokens: tuple[int, ...]
    context_tokens: tuple[int, ...]
    output_tokens: tuple[int, ...]
    num_turns: tuple[int, ...]
    waits_s: tuple[float, ...]
    start_s: tuple[float, ...] = ()
    reward_s: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        for name in ("prompt_tokens", "context_tokens", "output_tokens"):
            largest = max(getattr(self, name), default=0)
            if largest > _LARGEST:
                raise ValueError(f"{name} must be at most {_LARGEST:,}, not {largest}")
        if sum(self.num_turns) > _MOST_TURNS:
            raise ValueError(
                f"num_turns must add up to at most {_MOST_TURNS:,}, not {sum(self.num_turns)}; give a shorter history"
            )


@dataclass(frozen=True, slots=True)
class _Request:
    schema_version: Literal[1]
    experiment: dict[str, Any]
    history: _History
    plans: tuple[_Plan, ...]
    num_steps: int = NUM_STEPS
    stored: bool = False
    """A run has resolved the experiment, so nothing is filled in."""

    def __post_init__(self) -> None:
        if not 1 <= self.num_steps <= _MOST_STEPS:
            raise ValueError(f"num_steps must be 1 to {_MOST_STEPS:,}, not {self.num_steps}")
        if not self.plans:
            raise ValueError("plans must list at least one")


def answer_to(text: str, source: str, folder: Path) -> str:
    """Simulate what is asked for.

    source: what `text` is called in errors. folder: what relative paths of the experiment start from. Raises
    UserError, in one line, for anything that is no request, and for a plan that cannot be played.
    """
    try:
        tree: Any = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UserError(
            f"{source}: not JSON ({error}); sim/runner/evaluation/requests.py has the form of a request"
        ) from None
    request = validate(_Request, tree, Document(source=source))
    document = Document(request.experiment, {}, folder, f"{source}: experiment", stored=request.stored)
    resolved = resolve(document, {"sim": SimConfig})
    if not resolved.experiment.training:
        raise UserError(
            f"{source}: experiment.train_gpus: 0 trains nothing, so there are no steps to simulate"
        )
    with _at(source):
        sizes = _sizes(request.history)
    plans: list[Plan] = []
    for i, asked in enumerate(request.plans):
        with _at(source, f"plans.{i}"):
            layout = resolved.experiment.train_layout().with_numbers(asked.train_layout)
            replicas = tuple(sorted(asked.rollout_tp, reverse=True))
            plans.append(Plan(layout, replicas, resolved.experiment.heterogeneous_rollout.attention_dp))
    simulate, step_s = StepSimulator(resolved), list[float | None]()
    for i, plan in enumerate(plans):
        with _at(source, f"plans.{i}"):
            (seconds,) = simulate([plan], sizes, request.num_steps)
            for line in plan_warnings(resolved, plan, sizes):  # Unless logging is configured, to stderr.
                logging.getLogger("libra").warning("warning: plans.%d: %s", i, line)
        step_s.append(seconds if isfinite(seconds) else None)
    return json.dumps({"schema_version": SCHEMA_VERSION, "step_s": step_s}, allow_nan=False)


def _sizes(history: _History) -> TrajectorySizes:
    tokens_and_turns = (getattr(history, field.name) for field in fields(history)[:4])
    return TrajectorySizes(
        *(np.array(column, dtype=np.int64) for column in tokens_and_turns),
        waits_s=np.array(history.waits_s, dtype=np.float64),
        start_s=np.array(history.start_s, dtype=np.float64),
        reward_s=np.array(history.reward_s, dtype=np.float64),
    )


@contextmanager
def _at(source: str, *entry: str) -> Iterator[None]:
    """What is wrong in here is said of this place of the request."""
    try:
        yield
    except UserError as error:
        inner: dict[Part, Part] = {Place(source): "", Place(f"{source}: experiment"): Place("experiment")}
        within = changed(error, lambda part: inner.get(part, part))
        raise UserError(within, place=source, key="".join(entry)) from None
