"""What an allocator wants changed. An intention: the ledger checks all of it before any of it happens."""

from dataclasses import dataclass
from math import inf
from typing import Final

from libra.core.value import value


@dataclass(frozen=True, slots=True)
class Move:
    """One rank of a pipeline's rollout, and why."""

    pipeline_id: str
    rank: int
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Grant:
    """The GPUs that a waiting gang asked for, and why."""

    cluster_id: str
    reason: str = ""


@value
class FleetPlan:
    """What wakes or is granted gets its GPUs as soon as all are free: those that are free now, those of ranks on
    their way to sleep, and those that `sleep` gives back.

    look_again_s: when to be asked again although nothing has happened; infinite: not before something happens.
    """

    sleep: tuple[Move, ...] = ()
    wake: tuple[Move, ...] = ()
    grant: tuple[Grant, ...] = ()
    look_again_s: float = inf

    def __bool__(self) -> bool:
        """Whether it changes anything."""
        return bool(self.sleep or self.wake or self.grant)


NO_CHANGE: Final = FleetPlan()


class PlanRefused(AssertionError):
    """A plan that cannot be: a defect of the allocator. Nothing of it has happened. number: see `Ledger.check`."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(f"F{number}: {message}")
        self.number = number
