"""One loan of the elastic hybrid pool: its states, what is asked of its members and what they tell.

    requested -> fetching_state -> zero_sync -> activating -> active -> returning -> returned

| state | each member (a GPU of the loan) | it ends when all members |
|---|---|---|
| `requested` | its engine gives it up, after its turns or at once; a trainer rank starts there | are up |
| `fetching_state` | gets the trainer's weights | have those of one version |
| `zero_sync` | sends gradients of zero, and catches up with the weights | have |
| `activating` | waits for the others | are there |
| `active` | trains | - |
| `returning` | its rank leaves, and its engine if that was still there | are free |
| `returned` | its engine starts again: it belongs to rollout | - |

Whatever fails on the way to `active` leads to `returning`, for all members together. GPUs of a loan belong to it from
`requested` until `returned`.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from libra.planner.placement import PlacedReplica


class LoanState(StrEnum):
    """See the module."""

    REQUESTED = "requested"
    FETCHING_STATE = "fetching_state"
    ZERO_SYNC = "zero_sync"
    ACTIVATING = "activating"
    ACTIVE = "active"
    RETURNING = "returning"
    RETURNED = "returned"


NEXT_STATE: Final = {
    LoanState.REQUESTED: LoanState.FETCHING_STATE,
    LoanState.FETCHING_STATE: LoanState.ZERO_SYNC,
    LoanState.ZERO_SYNC: LoanState.ACTIVATING,
    LoanState.ACTIVATING: LoanState.ACTIVE,
    LoanState.RETURNING: LoanState.RETURNED,
}
"""What follows when all members have done what a state asks."""


@dataclass(frozen=True, slots=True)
class Loan:
    """Whole serving replicas that make whole replicas of the trainer.

    generation: its number, never used again. num_joining: trainer replicas that it makes. deadline_s: by which it has
    to be `active`, or its GPUs free. waiting_for: members that have not done yet what the state asks.
    state_version: of the trainer's state that the first of them fetched, -1 before.
    """

    generation: int
    state: LoanState
    replicas: tuple[PlacedReplica, ...]
    num_joining: int
    deadline_s: float
    waiting_for: frozenset[int]
    state_version: int = -1

    @property
    def gpus(self) -> frozenset[int]:
        """Its members."""
        return frozenset(gpu for replica in self.replicas for gpu in replica.gpus)

    @property
    def is_lent(self) -> bool:
        """Whether it trains or is on its way there."""
        return self.state is not LoanState.RETURNING


@dataclass(frozen=True, slots=True)
class Order:
    """The members of a loan enter a state and do what it asks. membership_epoch: see `HybridPool`."""

    generation: int
    state: LoanState
    replicas: tuple[PlacedReplica, ...]
    membership_epoch: int
    reason: str


@dataclass(frozen=True, slots=True)
class Report:
    """These members have done what the state asks. state_version: of what they fetched, in `fetching_state`."""

    generation: int
    state: LoanState
    gpus: frozenset[int]
    state_version: int = -1
