"""The controller: timestamped events in, actions out.

    step = controller.handle(now, event)
    record(step)
    for action_id, action in enumerate(step.actions, step.first_action_id):
        dispatch(ports, action_id, action)
    if controller.follow_up is not None:
        emit(controller.follow_up)

That is the whole driver loop, in the simulator and on a cluster. The controller owns the state, asks the
policies in a fixed order and holds everybody to the numbered invariants (`libra.core.invariants`). It waits for
nothing, reads no clock and performs nothing, so the same events always give the same actions.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeAlias

from libra.core._bookkeeping.apply import apply, implied_by
from libra.core._bookkeeping.reduce import reduce
from libra.core._bookkeeping.slots import SlotCounts
from libra.core._remedies import remedy
from libra.core.actions import Action, DropTrajectory, RequeueGroup, SkipGroup
from libra.core.controller_config import ControllerConfig as ControllerConfig
from libra.core.events import Event, TrajectoriesDropped
from libra.core.ids import EndReason, ReplicaStatus, Supply
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.policies._answers import check_action, is_users
from libra.policies.base import Policy
from libra.policies.guard import NOTHING_YET, asking, columns_asked_by, guards, ignored_by, raise_policy_error

_NONE: tuple[Action, ...] = ()
_DROPPING: Final = frozenset({DropTrajectory, RequeueGroup, SkipGroup})

OnEvent: TypeAlias = Callable[[float, Event, ClusterView], Iterable[Action]]


class Controller:
    """See the module.

    follow_up: the event that tells all policies of the last step's drops. The driver emits it, so that it is
    recorded, and records without it replay unchanged.
    """

    def __init__(self, config: ControllerConfig, policies: Sequence[Policy]) -> None:
        self._config = config
        self._policies = list(policies)
        self._asked: dict[type, list[tuple[OnEvent, str, bool]]] = {}  # by event type, filled as types occur
        self._state = ClusterState(
            training=config.training,
            max_head_offpolicyness=config.max_head_offpolicyness,
            max_environments=config.max_environments,
        )
        self._state.slots = SlotCounts(config.tool_slots, config.reward_slots, config.rewards_are_calls)
        # Numbers without their types: `EventSeq(...)` and `ActionId(...)` are calls, several a turn.
        self._next_seq: Any = 0
        self._next_action_id: Any = 0
        self.follow_up: Event | None = None

    @property
    def view(self) -> ClusterView:
        """Read-only view of the state, for drivers' status lines and tests."""
        return self._state

    @property
    def policies(self) -> list[object]:
        """The policies, in the order in which they are asked."""
        return [getattr(policy, "wrapped_policy", policy) for policy in self._policies]

    @property
    def prompt_columns(self) -> tuple[str, ...]:
        """The columns of a prompt that the policies ask for. Raises PolicyError."""
        return tuple(sorted({name for policy in self.policies for name in columns_asked_by(policy)}))

    def handle(self, now: float, event: Event) -> Step:
        """Take in one event at `now` seconds since the start of the run.

        Raises InvariantViolation when the event, or a policy's answer to it, breaks a numbered invariant, and
        PolicyError when a policy raises anything else or answers with something that is no action.
        """
        state = self._state
        reduce(state, now, event)
        first: Any = self._next_action_id
        action_id = first
        taken: list[Action] | None = None
        names: list[str] = []
        has_drops = False
        asked = self._asked.get(type(event))
        if asked is None:
            asked = self._asked[type(event)] = self._who_answers(type(event))
        for on_event, name, is_checked in asked:
            action: Any = NOTHING_YET
            actions: Any = None
            try:
                actions = on_event(now, event, state)
                if actions is _NONE:  # there is one empty tuple
                    continue
                if taken is None:
                    taken = []
                for action in actions:
                    if is_checked:
                        check_action(_policy_of(on_event), actions, action)
                    if type(action) in _DROPPING:
                        has_drops = True
                        for implied in implied_by(state, action):
                            apply(state, action_id, implied)
                            action_id += 1
                            taken.append(implied)
                            names.append(name)
                    apply(state, action_id, action)
                    action_id += 1
                    taken.append(action)
                    names.append(name)
            except KeyboardInterrupt:
                raise
            except InvariantViolation as error:
                error.args = (f"{error}; {remedy(error.number, action)}",)
                error.add_note(asking(_policy_of(on_event), self._next_seq, now, event, actions))
                raise
            except BaseException as error:  # SystemExit too: a policy does not end the program
                raise_policy_error(error, action, _policy_of(on_event), self._next_seq, now, event)
        seq = self._next_seq
        self._next_seq = seq + 1
        self._next_action_id = action_id
        if self._config.debug:
            state.recount()
        decided = _NONE if taken is None else taken
        self.follow_up = _drops_among(decided) if has_drops else None
        return Step(seq, now, event, first, decided, names)

    def _who_answers(self, event_type: type) -> list[tuple[OnEvent, str, bool]]:
        asked = [p for p in self._policies if event_type not in ignored_by(p)]
        calls: list[OnEvent] = [p.on_event for p in asked]
        if self._config.debug:
            calls = list(guards(asked, self._state))
        return [(call, type(_policy_of(call)).__name__, is_users(_policy_of(call))) for call in calls]

    def is_at_rest(self) -> bool:
        """Nothing is under way, or the run is over: worth asking `end_reason` and `is_stalled`. Cheap."""
        state = self._state
        if not state.num_started_work or state.failure:
            return True
        return state.trainer.version >= self._config.total_steps

    def end_reason(self) -> EndReason | None:
        """Why the run is over, if it is: its last step is done, a policy stopped it, or nothing is left to do."""
        state = self._state
        if self._config.training and state.trainer.version >= self._config.total_steps:
            return EndReason.STEPS_DONE
        if state.failure:
            return EndReason.FAILED
        if state.source_exhausted and not state.groups and not state.num_started_work:
            return EndReason.COMPLETED
        return None

    def is_stalled(self) -> bool:
        """The run is not over, and nothing is under way that could move it on: a policy's defect.

        Ask when every event at hand has been handled. A driver that polls asks after a poll, since a policy may
        act on one.
        """
        return not self._state.num_timers and self.is_idle()

    def is_idle(self, *, or_fetching: bool = False) -> bool:
        """Work is left, and only a timer or a poll could move it on. or_fetching: or the arrival of prompts."""
        state = self._state
        num_fetches = state.num_requeuing + int(state.is_fetch_pending)
        if state.num_started_work > (num_fetches if or_fetching else 0):
            return False
        if state.supply is Supply.PUSH and not state.source_exhausted:
            return False  # the next arrival may be what is waited for
        for replica in state.replicas.values():
            if replica.peer_turns or replica.peer_resident:
                return False  # the room may be other routers', who give it back or are forgotten
            if replica.status is ReplicaStatus.ASLEEP and not state.trainer.colocated:
                return False  # others may wake it
        return bool(state.groups) or not state.source_exhausted


def _drops_among(actions: Sequence[Action]) -> TrajectoriesDropped:
    return TrajectoriesDropped(tuple([a.trajectory_id for a in actions if isinstance(a, DropTrajectory)]))


def _policy_of(on_event: OnEvent) -> object:
    """The policy that a bound method belongs to; a plain function stands for itself."""
    policy = getattr(on_event, "__self__", on_event)
    return getattr(policy, "wrapped_policy", policy)
