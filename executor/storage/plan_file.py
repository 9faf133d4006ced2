"""Reads and writes `plans.json`: the GPU allocation to resume with, and a log of its recent changes.

Only the driver writes it, atomically, and the `status` command shows it. Loans of rollout replicas to the
trainer are logged too, but are not part of a plan, so they end with their attempt and are not restored on
resume.
"""

import dataclasses
import json
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import Any, Final, Literal, Self

from executor.storage.run_folder import PLANS_FILE, write_json
from libra.core.errors import UserError
from libra.core.events import LAYOUT
from libra.cost.training.layout import TrainLayout
from libra.planner.problem import Plan
from libra.record.versions import VERSION_KEY, stored_version

PLANS_VERSION: Final = 1
_KEPT: Final = 50
"""The number of entries kept per kind, so that a plan declined at every step cannot evict real changes."""

Kind = Literal["under way", "applied", "rolled back", "interrupted", "declined", "loan"]


@dataclass(frozen=True)
class StoredPlan:
    """A saved split of GPUs between training and rollout.

    Attributes:
        train_layout: The trainer's layout, ordered as in `libra.core.events.LAYOUT`.
        rollout_tp: The replicas' TP sizes, largest first.
    """

    train_layout: tuple[int, ...]
    rollout_tp: tuple[int, ...]

    @property
    def train_gpus(self) -> int:
        """The number of trainer GPUs: TP x PP x CP x DP."""
        return prod(self.train_layout[:4])

    def __str__(self) -> str:
        return str(Plan(TrainLayout().with_numbers(self.train_layout), self.rollout_tp))


@dataclass
class Entry:
    """A log entry for a plan transition, or a loan of replicas to the trainer.

    Attributes:
        what: A description of the plan or loan.
        why: Why it was requested, declined or rolled back.
        took_s: The time from the first action to the end of the last.
        pause_s: How long training was paused.
    """

    kind: Kind
    step: int
    what: str
    why: str = ""
    took_s: float = 0.0
    pause_s: float = 0.0

    def __str__(self) -> str:
        cost = f"; took {self.took_s:.1f} s" if self.took_s else ""
        cost += f", the trainer paused {self.pause_s:.1f} s" if self.pause_s else ""
        return f"step {self.step}: {self.what}{f' ({self.why})' if self.why else ''}{cost}"


@dataclass
class PlanFile:
    """The content of `plans.json`: the active GPU plan and a log of recent changes.

    Attributes:
        configured_layout: The config's trainer layout when `in_force` was stored, to detect user edits.
    """

    in_force: StoredPlan | None = None
    configured_layout: tuple[int, ...] = ()
    entries: list[Entry] = field(default_factory=list[Entry])

    @classmethod
    def read(cls, root: Path) -> Self:
        """Load `plans.json` from `root`, or return an empty instance if it is missing. Raises UserError."""
        path = root / PLANS_FILE
        try:
            stored = json.loads(path.read_bytes())
            stored_version(stored, path, newest=PLANS_VERSION)
            plan = StoredPlan(*(_sizes(stored["in_force"][key]) for key in ("train_layout", "rollout_tp")))
            _check(plan)
            return cls(
                plan, _sizes(stored["configured_layout"]), [_entry(each) for each in stored["entries"]]
            )
        except (FileNotFoundError, NotADirectoryError):
            return cls()
        except (
            OSError,
            ValueError,
            TypeError,
            KeyError,
            AttributeError,
            OverflowError,
            RecursionError,
        ) as error:
            raise UserError(
                f"{path}: cannot be read ({type(error).__name__}: {error}); remove it to resume with the "
                "configured split"
            ) from error

    def add(self, entry: Entry) -> None:
        """Log a plan transition or loan, evicting the oldest log entry of the same kind if there are too many."""
        self.entries.append(entry)
        same = [each for each in self.entries if each.kind == entry.kind]
        if len(same) > _KEPT:
            self.entries = [each for each in self.entries if each is not same[0]]

    def interrupt(self) -> None:
        """Mark any GPU reallocation that is logged as in progress as interrupted, because the run has ended."""
        for entry in self.entries:
            if entry.kind == "under way":
                entry.kind = "interrupted"

    def write(self, root: Path) -> None:
        """Write `plans.json` atomically. Raises OSError."""
        write_json(root / PLANS_FILE, {VERSION_KEY: PLANS_VERSION, **dataclasses.asdict(self)})


def _sizes(stored: Any) -> tuple[int, ...]:
    if not (isinstance(stored, list) and stored and all(type(each) is int and each > 0 for each in stored)):
        raise ValueError(f"{stored!r:.60} is no list of sizes")
    return tuple(stored)


def _check(plan: StoredPlan) -> None:
    if len(plan.train_layout) != len(LAYOUT):
        raise ValueError(f"train_layout must have {len(LAYOUT)} numbers")
    try:
        str(plan)
    except UserError as error:
        raise ValueError(str(error)) from None


def _entry(stored: dict[str, Any]) -> Entry:
    what, why = (str(stored[key]) for key in ("what", "why"))
    kind: Any = str(stored["kind"])
    return Entry(kind, int(stored["step"]), what, why, float(stored["took_s"]), float(stored["pause_s"]))
