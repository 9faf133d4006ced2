"""The states and messages of a loan, which temporarily moves rollout GPUs to the trainer.

    requested -> fetching_state -> zero_sync -> activating -> active -> returning -> returned

| state | what each member (a GPU of the loan) does | ends when all members |
|---|---|---|
| `requested` | Stops its engine, after draining or at once, and starts a trainer rank | are up |
| `fetching_state` | Fetches the trainer's weights | have the same version |
| `zero_sync` | Sends zero gradients and catches up with the weights | have caught up |
| `activating` | Waits for the other members | are ready |
| `active` | Trains | - |
| `returning` | Stops its trainer rank, and its engine if still running | are free |
| `returned` | Restarts its engine and rejoins rollout | - |

Any failure before `active` moves all members to `returning` together. The loan owns its GPUs from `requested`
until `returned`.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from libra.planner.placement import PlacedReplica


class LoanState(StrEnum):
    """The stages that rollout GPUs go through when they are lent to the trainer and returned."""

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
"""The state that a loan enters once all of its GPUs have completed the current one."""


@dataclass(frozen=True, slots=True)
class Loan:
    """A loan of whole rollout replicas to the trainer, where they form whole data-parallel replicas.

    Attributes:
        generation: The loan's id, which is never reused.
        num_joining: The number of trainer replicas that it forms.
        deadline_s: The time by which it must be `active` or, if returning, have freed its GPUs.
    """

    generation: int
    state: LoanState
    replicas: tuple[PlacedReplica, ...]
    num_joining: int
    deadline_s: float

    @property
    def gpus(self) -> frozenset[int]:
        """The indices of the lent GPUs."""
        return frozenset(gpu for replica in self.replicas for gpu in replica.gpus)

    @property
    def is_lent(self) -> bool:
        """Whether the loan's GPUs are training or joining the trainer, rather than returning to rollout."""
        return self.state is not LoanState.RETURNING


@dataclass(frozen=True, slots=True)
class Order:
    """An instruction for the rollout GPUs lent to the trainer to move to the next stage of their loan.

    Attributes:
        generation: The loan's id.
    """

    generation: int
    state: LoanState
    replicas: tuple[PlacedReplica, ...]
    reason: str
