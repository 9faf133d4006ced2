"""One iteration of the controller's loop: an event and the actions that it triggered.

Drivers dispatch steps, the run record stores them, and replays compare them. Action i of a step has the id
`first_action_id + i`, so ids are consecutive over a run and need not be stored per action in memory.
"""

from collections.abc import Sequence
from dataclasses import field

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.ids import ActionId, EventSeq
from libra.core.value import value


@value
class Step:
    """One event handled by the controller, with the actions that the policies returned for it.

    Attributes:
        seq: The event's sequence number.
        now_s: When the event was handled, in seconds since the start of the run.
        first_action_id: The id of `actions[0]`, or the next unused id if there are no actions.
        policies: The class name of the policy that issued each action. It is empty if unknown.
    """

    seq: EventSeq
    now_s: float
    event: Event
    first_action_id: ActionId
    actions: Sequence[Action]
    policies: Sequence[str] = field(default=(), compare=False)
