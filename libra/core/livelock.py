"""Detection of livelocks, in which scheduling policies keep a run busy without making progress.

The detector only observes, so replays do not need it.
"""

from typing import Final, Protocol

from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, FetchPrompts, RequeueGroup, SetTimer, Step, SubmitTurn
from libra.core.ids import Place, PromptId
from libra.core.views import ClusterView

_MAX_EPOCHS: Final = 3
"""The number of dataset epochs without a started group after which a run counts as stuck. In shuffled data, a
policy's only eligible prompt can be two epochs away.
"""
_MIN_UNSTARTED_GROUPS: Final = 2_000
"""The fewest consecutive unstarted groups before a run can count as stuck. A policy that randomly starts 1 %
of a small dataset's prompts reaches this with probability 2e-9.
"""
_MIN_DISCARDED_GROUPS: Final = 1_000
_MIN_FUTILE_EVENTS: Final = 2_000
_MAX_IDLE_S: Final = 1_800.0
_PROGRESS_EVENTS: Final = frozenset(
    {ev.TurnFinished, ev.ToolReturned, ev.TrajectoryFinished, ev.TrainStepFinished, ev.WeightsLoaded}
)
_NO_PROGRESS_EVENTS: Final = frozenset(
    {
        ev.ActionFailed,
        ev.GradientsAccumulated,
        ev.PlanReady,
        ev.ReplicaReady,
        ev.TrainerResized,
        ev.TrajectoryMigrated,
        ev.TurnFailed,
    }
)
"""The completion events of actions that can repeat forever without producing a token or a train step."""


class Watched(Protocol):
    """The subset of `libra.controller.Controller` that the livelock detector uses."""

    follow_up: ev.Event | None

    @property
    def view(self) -> ClusterView: ...
    def is_idle(self, *, or_fetching: bool = False) -> bool: ...


class ProgressWatch:
    """A livelock detector that reports when scheduling policies keep acting but the run makes no progress.

    Args:
        is_endless: Whether the run has unlimited prompts and no time limit.
        max_filtered: The number of consecutive groups that dynamic sampling may drop.
    """

    def __init__(self, controller: Watched, *, is_endless: bool = False, max_filtered: int = 0) -> None:
        self._controller, self._view, self._is_endless = controller, controller.view, is_endless
        self._max_discarded = max(_MIN_DISCARDED_GROUPS, 2 * max_filtered)
        self._num_futile = self._num_unstarted = 0
        self._started_before: int = 0
        self._discarded_before: int = 0
        self._prompts: set[PromptId] = set()
        self._kept = (0, 0)
        self._fetched_s = self._busy_s = 0.0
        self._suspect: tuple[str, Action] | None = None
        self._dropper = ""

    def on_step(self, step: Step) -> str:
        """Observe one event and its actions, and return an error message if the run is livelocked, else "".

        The message includes the responsible policy and a fix.
        """
        event = step.event
        if type(event) in _PROGRESS_EVENTS or (type(event) is ev.TurnFailed and event.output_tokens):
            self._num_futile = self._num_unstarted = 0
            self._busy_s, self._suspect = step.now_s, None
        elif type(event) is ev.TrajectoryArrived:
            self._count_arrival(event)
        elif fault := self._check_repeated_actions(step):
            return fault
        if self._controller.follow_up is not None and (fault := self._check_discarded_groups(step)):
            return fault
        return self._check_unstarted_groups(step) if self._num_unstarted >= _MIN_UNSTARTED_GROUPS else ""

    def _count_arrival(self, event: ev.TrajectoryArrived) -> None:
        num_started = self._view.num_groups_started
        if not self._num_unstarted or num_started != self._started_before:
            self._num_unstarted, self._started_before, self._dropper = 0, num_started, ""
            self._prompts = set()
        self._num_unstarted += not event.sample_index
        self._prompts.add(event.prompt_id)

    def _check_unstarted_groups(self, step: Step) -> str:
        """Return an error message if a policy keeps fetching prompts without starting any, else "".

        No error is reported while other work is in flight and time advances, since that work may lead the
        policy to start a prompt.
        """
        if not (name := _issuing_policy(step, FetchPrompts) or _issuing_policy(step, RequeueGroup)):
            return ""
        is_stuck = self._controller.is_idle(or_fetching=True) or step.now_s == self._fetched_s
        self._fetched_s = step.now_s
        num_epochs = self._num_unstarted // len(self._prompts)
        if not is_stuck or num_epochs < _MAX_EPOCHS or self._view.num_groups_started != self._started_before:
            return ""
        cause = self._dropper or f"policy {name} only fetches more"
        return (
            f"{num_epochs:,} epochs of {len(self._prompts):,} prompts went by without a start: {cause}; let it "
            "start some"
        )

    def _check_discarded_groups(self, step: Step) -> str:
        """Return an error message if too many started prompt groups in a row were dropped, else "".

        This applies only if the drops could continue forever: the run is endless, or the groups are requeued.
        The count restarts whenever a group is kept for the trainer.
        """
        view, name = self._view, _issuing_policy(step, DropTrajectory)
        drop = next(each for each in reversed(step.actions) if isinstance(each, DropTrajectory))
        self._dropper = f"policy {name} leaves them out as {drop.drop_reason.value} ({drop.reason})"
        kept = view.count(Place.TRAINED), len(view.complete_groups)
        if kept > self._kept or view.trainer.stepping:
            self._kept, self._discarded_before = kept, view.num_groups_discarded
        count = view.num_groups_discarded - self._discarded_before
        is_unbounded = self._is_endless or _issuing_policy(step, RequeueGroup)
        if not is_unbounded or count <= max(self._max_discarded, 20 * len(view.groups)):
            return ""
        return f"{count:,} groups in a row were started and none was kept: {self._dropper}; let it keep some"

    def _check_repeated_actions(self, step: Step) -> str:
        """Return an error message if too many actions in a row led to no token or train step, else "".

        Timers that fire with nothing in flight count too. An endless run that stays idle too long is also an
        error.
        """
        for name, action in zip(step.policies, step.actions, strict=True):
            # Do not blame a router, which only resubmits after an abort.
            if self._suspect is None or type(action) is not SubmitTurn:
                self._suspect = name, action
        event, is_idle = step.event, self._controller.is_idle()
        if not is_idle:
            self._busy_s = step.now_s
        if self._is_endless and step.now_s - self._busy_s > _MAX_IDLE_S:
            return f"nothing was in flight for {_MAX_IDLE_S:g} s: {self._blame()}"
        is_empty_fetch = type(event) is ev.PromptsFetched and not event.num_trajectories
        if not (
            type(event) in _NO_PROGRESS_EVENTS or is_empty_fetch or (is_idle and type(event) is ev.TimerFired)
        ):
            return ""
        self._num_futile += 1
        if self._num_futile <= _MIN_FUTILE_EVENTS + 10 * len(self._view.trajectories):
            return ""
        return f"{self._num_futile:,} actions in a row led to no token and no train step: {self._blame()}"

    def _blame(self) -> str:
        match self._suspect:
            case None:
                return "the policies only wait for a timer; let them start or submit something"
            case name, SetTimer(key=key):
                return f"policy {name} only waits for its timer {key!r}; let it start or submit something"
            case name, FetchPrompts() if self._view.source_exhausted:
                return f"policy {name} keeps fetching prompts after the last; fetch none once view.source_exhausted"
            case name, action:
                return (
                    f"policy {name} last asked for {action}; do not repeat an action that makes no progress"
                )


def _issuing_policy(step: Step, kind: type[Action]) -> str:
    """Return the name of the last scheduling policy that issued an action of type `kind` in `step`, or ""."""
    names = [name for name, action in zip(step.policies, step.actions, strict=True) if type(action) is kind]
    return names[-1] if names else ""
