"""Ports: what a world must offer so that the controller's actions can be carried out in it.

Each port is implemented twice, by the simulator and by the executor. All methods return at once; what they
started ends as an event handed to the driver's `emit`, so a simulated process and a network request fit the
same signature. `dispatch` is the only place that knows which action goes to which port, in both worlds.

A port may emit before the method returns (a source that has its prompts at hand): the driver queues events
and handles them one after another, so no handler runs inside another.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import nan
from typing import Protocol, TypeAlias, assert_never

from libra.core.actions import (
    AbortTurn,
    AccumulateGradients,
    Action,
    DeclinePlan,
    DrainReplica,
    DropTrajectory,
    EvictTrajectory,
    FetchPrompts,
    LoadWeights,
    MigrateTrajectory,
    PrepareEnvironment,
    PublishWeights,
    RequeueGroup,
    ResizeTrainer,
    SetTimer,
    SkipGroup,
    SleepReplica,
    SolvePlan,
    StartReplica,
    StartTrainStep,
    StartTrajectory,
    StopReplica,
    StopRun,
    SubmitTurn,
    WakeReplica,
)
from libra.core.events import Event, PlanReady, TurnFailed
from libra.core.ids import ActionId, FailureKind, TrajectoryId, WeightVersion

Emit: TypeAlias = Callable[[Event], None]
"""How a port reports what happened. Never blocks."""


class PromptSource(Protocol):
    """Where trajectories come from."""

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Ends as `TrajectoryArrived` events and one `PromptsFetched`, or `ActionFailed`."""
        ...

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Deliver a group again, whose trajectories were just dropped. Ends like `fetch`."""
        ...


class EnvironmentPort(Protocol):
    """Runs the episodes: start, tool calls after each turn, reward at the end.

    After a `TurnFinished` the driver lets the environment go on by itself; it ends as `ToolReturned` or
    `TrajectoryFinished`. Each tool call has a timeout, which is a result (`ToolStatus.TIMEOUT`). Where groups are
    scored as a whole, `TrajectoryScored` follows for each live member once all have finished or were dropped.
    """

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """Ends as `TrajectoryStarted` or `ActionFailed`, also where the trajectory is dropped meanwhile."""
        ...

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """Ends as `EnvironmentPrepared` or `ActionFailed`, also where the trajectory is dropped meanwhile."""
        ...

    def drop(self, action: DropTrajectory) -> None:
        """Tear the episode down. No event follows, also not from a tool call under way.

        Only a start under way still ends, in the way that comes first: bringing up cannot always be called off.
        A turn in flight has been aborted, and its tokens are discarded when it ends.
        """
        ...


class RolloutEngines(Protocol):
    """All serving engines, addressed by the replica id in the action."""

    def submit(self, action_id: ActionId, action: SubmitTurn) -> None:
        """Ends as `TurnFinished` or `TurnFailed`."""
        ...

    def abort(self, action: AbortTurn) -> None:
        """Hastens the end of a turn: its own closing event, `TurnFailed(aborted)` unless it finished."""
        ...

    def migrate(self, action_id: ActionId, action: MigrateTrajectory) -> None:
        """Ends as `TrajectoryMigrated` or `ActionFailed`, also where the trajectory is dropped meanwhile.

        Refused (REFUSED) where KV is not transferred at all (`heterogeneous_rollout.engine.kv_transfer: none`), where
        the two replicas serve different weights, at the beginning or at the end, or where this world cannot copy
        between them. Running turns of neither replica are disturbed.
        """
        ...

    def load_weights(self, action_id: ActionId, action: LoadWeights) -> None:
        """Ends as `WeightsLoaded` or `ActionFailed`. Turns in flight pause and go on."""
        ...

    def start(self, action_id: ActionId, action: StartReplica) -> None:
        """Ends as `ReplicaReady` or `ActionFailed`.

        Refused (REFUSED) where it is up or starting, where it would come back with another TP degree or on another
        node, and, of a new one, where this world cannot make it.
        """
        ...

    def drain(self, action_id: ActionId, action: DrainReplica) -> None:
        """Ends as `ReplicaDrained` once no turn is left, or `ActionFailed`."""
        ...

    def stop(self, action_id: ActionId, action: StopReplica) -> None:
        """Ends as `ReplicaStopped` or `ActionFailed`; turns on it end as `TurnFailed(aborted)` before.

        One that is down, also because its start was refused, ends as `ActionFailed` (REPLICA_LOST).
        """
        ...

    def put_to_sleep(self, action_id: ActionId, action: SleepReplica) -> None:
        """Ends as `ReplicaStopped` once its GPU memory is free. Its turns end before, aborted unless they finish.

        A replica that cannot sleep or wake is taken down: `ReplicaLost`, then `ActionFailed`.
        """
        ...

    def wake(self, action_id: ActionId, action: WakeReplica) -> None:
        """Ends as `ReplicaReady` with the published weights, or fails like `put_to_sleep`."""
        ...


class TrainerPort(Protocol):
    """The trainer."""

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Ends as `TrainStepFinished` or `ActionFailed`."""
        ...

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Ends as `GradientsAccumulated` or `ActionFailed`. A step computes again what a resize has lost."""
        ...

    def publish(self, action_id: ActionId, action: PublishWeights) -> None:
        """Ends as `WeightsPublished` or `ActionFailed`."""
        ...

    def resize(self, action_id: ActionId, action: ResizeTrainer) -> None:
        """Ends as `TrainerResized`, or `ActionFailed` (REFUSED where this world cannot), and the old layout stands.

        It happens between two steps: what is under way is finished, and a step that is asked for meanwhile begins
        when it is over.
        """
        ...


class PlannerPort(Protocol):
    """Finds plans, while everything else goes on."""

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """Ends as `PlanReady`, or `ActionFailed` (REFUSED where there is no solver, or no plan that could be)."""
        ...


@dataclass(frozen=True, slots=True)
class Solution:
    """What a solver finds: fields of `PlanReady`."""

    train_layout: tuple[int, ...]
    rollout_tp: tuple[int, ...]
    step_s: float
    train_s: float
    rollout_s: float
    current_step_s: float
    lower_bound_s: float
    modelled_layout: tuple[int, ...] = ()
    modelled_rollout_tp: tuple[int, ...] = ()
    modelled_plan_s: float = nan

    def event(self, action_id: ActionId, solve_s: float) -> PlanReady:
        """As the answer to a `SolvePlan`, found in `solve_s` seconds."""
        return PlanReady(
            action_id,
            self.train_layout,
            self.rollout_tp,
            self.step_s,
            self.train_s,
            self.rollout_s,
            self.current_step_s,
            self.lower_bound_s,
            solve_s,
            self.modelled_layout,
            self.modelled_rollout_tp,
            self.modelled_plan_s,
        )


Solve: TypeAlias = Callable[[SolvePlan], Solution]
"""A pure function, the same in both worlds. Raises UserError, in one line, where there is no plan. The executor runs
it in a process of its own, so pickle must find it by name (or be given a `functools.partial` of such a one)."""


class ClockPort(Protocol):
    """The driver's clock, for timers."""

    def set_timer(self, action_id: ActionId, action: SetTimer) -> None:
        """Ends as `TimerFired`, or `ActionFailed` where the time lies in the past."""
        ...


class Foresight(Protocol):
    """What trajectories will still do. Only a simulated world knows: the executor has no such port.

    For clairvoyant policies, which show how much is left to win. Not among `Ports`: no action goes there. Answers
    for every trajectory that has arrived; one that has finished or was dropped does nothing more, so its sequences
    are empty. An id that has not arrived must not be asked for.
    """

    def output_tokens(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Tokens that each turn of the trajectory generates, turn 0 first."""
        ...

    def tool_latency_s(self, trajectory_id: TrajectoryId) -> Sequence[float]:
        """Seconds of the tool call after each turn, time-outs applied; the last is the end of the episode."""
        ...


@dataclass(frozen=True, slots=True)
class Ports:
    """One world."""

    source: PromptSource
    environment: EnvironmentPort
    engines: RolloutEngines
    trainer: TrainerPort
    planner: PlannerPort
    clock: ClockPort


def dispatch(ports: Ports, action_id: ActionId, action: Action) -> None:  # noqa: C901 - one case a type
    """Hand an action to its port. The order of cases follows how often they occur."""
    match action:
        case SubmitTurn():
            ports.engines.submit(action_id, action)
        case StartTrajectory():
            ports.environment.start(action_id, action)
        case FetchPrompts():
            ports.source.fetch(action_id, action)
        case AbortTurn():
            ports.engines.abort(action)
        case MigrateTrajectory():
            ports.engines.migrate(action_id, action)
        case DropTrajectory():
            ports.environment.drop(action)
        case StartTrainStep():
            ports.trainer.start_step(action_id, action)
        case AccumulateGradients():
            ports.trainer.accumulate(action_id, action)
        case PublishWeights():
            ports.trainer.publish(action_id, action)
        case LoadWeights():
            ports.engines.load_weights(action_id, action)
        case StartReplica():
            ports.engines.start(action_id, action)
        case DrainReplica():
            ports.engines.drain(action_id, action)
        case StopReplica():
            ports.engines.stop(action_id, action)
        case SleepReplica():
            ports.engines.put_to_sleep(action_id, action)
        case WakeReplica():
            ports.engines.wake(action_id, action)
        case ResizeTrainer():
            ports.trainer.resize(action_id, action)
        case SolvePlan():
            ports.planner.solve(action_id, action)
        case SetTimer():
            ports.clock.set_timer(action_id, action)
        case DeclinePlan() | StopRun() | EvictTrajectory() | SkipGroup():
            pass
        case PrepareEnvironment():
            ports.environment.prepare(action_id, action)
        case RequeueGroup():
            ports.source.requeue(action_id, action)
        case _:
            assert_never(action)


def turn_unserved(
    action_id: ActionId, action: SubmitTurn, kind: FailureKind, submitted_s: float, failed_s: float
) -> TurnFailed:
    """How a turn ends that no engine has seen: without a token."""
    nothing = WeightVersion(-1)
    return TurnFailed(
        action_id,
        action.trajectory_id,
        action.turn,
        action.replica_id,
        kind,
        action.prompt_tokens,
        output_tokens=0,
        cached_tokens=0,
        recomputed_tokens=0,
        num_preemptions=0,
        version_first=nothing,
        version_last=nothing,
        version_token_sum=0,
        submitted_s=submitted_s,
        failed_s=failed_s,
    )
