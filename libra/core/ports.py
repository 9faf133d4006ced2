"""Ports, which are the interfaces that a backend implements to execute the controller's actions.

The simulator and the real executor each implement every port. Methods return immediately and report the
outcome as an event through the driver's `emit`, so a simulated process and a network request share one
signature. Only `dispatch` maps actions to ports.

A port may emit before its method returns, for example if prompts are already loaded. The driver queues events
and handles them one at a time, so handlers never nest.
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
"""The callback through which a backend reports events. It never blocks."""


class PromptSource(Protocol):
    """The backend interface that supplies prompts, as groups of new trajectories."""

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Fetch prompts, then emit `TrajectoryArrived` events and one `PromptsFetched`, or `ActionFailed`."""
        ...

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Deliver a just-dropped prompt group again, emitting `TrajectoryArrived` events and `PromptsFetched`."""
        ...


class EnvironmentPort(Protocol):
    """The backend interface that runs episodes: startup, tool calls and the final reward.

    After each generated turn, the environment continues without being asked, and emits `ToolReturned` or
    `TrajectoryFinished`. A tool call that times out returns `ToolStatus.TIMEOUT`.

    If a prompt group is scored as a whole, scoring waits until all its trajectories have finished or been
    dropped. Each finished trajectory then gets a `TrajectoryScored`.
    """

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """Start a trajectory's environment, then emit `TrajectoryStarted` or `ActionFailed`.

        The event is emitted even if the trajectory is dropped meanwhile.
        """
        ...

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """Prewarm a trajectory's environment, then emit `EnvironmentPrepared` or `ActionFailed`.

        The event is emitted even if the trajectory is dropped meanwhile.
        """
        ...

    def drop(self, action: DropTrajectory) -> None:
        """Tear down a trajectory's episode. No event follows, even from a running tool call.

        The exception is an environment that is still starting: it reports success or failure, since startup
        cannot always be cancelled. Any turn in flight has already been aborted, and its tokens are discarded.
        """
        ...


class RolloutEngines(Protocol):
    """The backend interface to all rollout engines, addressed by the replica id in each action."""

    def submit(self, action_id: ActionId, action: SubmitTurn) -> None:
        """Submit a turn for generation, then emit `TurnFinished` or `TurnFailed`."""
        ...

    def abort(self, action: AbortTurn) -> None:
        """Abort a turn, which then ends as `TurnFailed(aborted)` unless it has already finished."""
        ...

    def migrate(self, action_id: ActionId, action: MigrateTrajectory) -> None:
        """Copy a trajectory's KV cache between replicas, then emit `TrajectoryMigrated` or `ActionFailed`.

        The event is emitted even if the trajectory is dropped meanwhile. Running turns on both replicas are
        unaffected. The copy fails with `REFUSED` if KV transfer is off
        (`heterogeneous_rollout.engine.kv_transfer: none`), if the replicas have different weights at its
        start or end, or if the backend cannot copy between them.
        """
        ...

    def load_weights(self, action_id: ActionId, action: LoadWeights) -> None:
        """Load weights into a replica, then emit `WeightsLoaded` or `ActionFailed`.

        Turns in flight pause during the load and then resume.
        """
        ...

    def start(self, action_id: ActionId, action: StartReplica) -> None:
        """Start a replica, then emit `ReplicaReady` or `ActionFailed`.

        This fails with `REFUSED` if the replica is already up or starting, if a restart would change its TP
        size or node, or if the backend cannot create a new replica.
        """
        ...

    def drain(self, action_id: ActionId, action: DrainReplica) -> None:
        """Drain a replica, then emit `ReplicaDrained` once it has no turns left, or `ActionFailed`."""
        ...

    def stop(self, action_id: ActionId, action: StopReplica) -> None:
        """Stop a replica, then emit `ReplicaStopped` or `ActionFailed`.

        Turns in flight first end as `TurnFailed(aborted)`. Stopping fails with `REPLICA_LOST` if the replica
        is already down or never started.
        """
        ...

    def put_to_sleep(self, action_id: ActionId, action: SleepReplica) -> None:
        """Put a replica to sleep, then emit `ReplicaStopped` once its GPU memory is free.

        Its turns finish or are aborted first. A replica that cannot sleep or wake is shut down, with
        `ReplicaLost` followed by `ActionFailed`.
        """
        ...

    def wake(self, action_id: ActionId, action: WakeReplica) -> None:
        """Wake a replica with the published weights, then emit `ReplicaReady`.

        On failure, shut the replica down and emit `ReplicaLost` followed by `ActionFailed`.
        """
        ...


class TrainerPort(Protocol):
    """The backend interface to the trainer."""

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Start a train step, then emit `TrainStepFinished` or `ActionFailed`."""
        ...

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Accumulate gradients for the next step, then emit `GradientsAccumulated` or `ActionFailed`.

        If resizing the trainer discards the gradients, the step recomputes them.
        """
        ...

    def publish(self, action_id: ActionId, action: PublishWeights) -> None:
        """Publish the trainer's weights, then emit `WeightsPublished` or `ActionFailed`."""
        ...

    def resize(self, action_id: ActionId, action: ResizeTrainer) -> None:
        """Change the trainer's layout between two steps, then emit `TrainerResized` or `ActionFailed`.

        Work in flight finishes first, and a step requested meanwhile starts afterwards. On failure the old
        layout remains. The failure kind is `REFUSED` if the backend cannot make the change.
        """
        ...


class PlannerPort(Protocol):
    """The backend interface that searches for GPU allocation plans while the run continues."""

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """Search for a plan, then emit `PlanReady` or `ActionFailed`.

        This fails with `REFUSED` if there is no solver or no feasible plan.
        """
        ...


@dataclass(frozen=True, slots=True)
class Solution:
    """The planner's split of GPUs between training and rollout, with predicted times, for a `PlanReady` event."""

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
        """Build the `PlanReady` event that reports this solution, found in `solve_s` seconds."""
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
"""A pure function that finds the best GPU allocation plan, in both simulated and real runs. It raises a
one-line `UserError` if there is no plan. The executor runs it in a separate process, so it must be picklable
by name, or a `functools.partial` of such a function.
"""


class ClockPort(Protocol):
    """The backend interface that schedules timers."""

    def set_timer(self, action_id: ActionId, action: SetTimer) -> None:
        """Schedule a `TimerFired` event, or emit `ActionFailed` if the time is in the past."""
        ...


class Foresight(Protocol):
    """An oracle for trajectories' future output lengths and tool latencies, only in simulation.

    Clairvoyant policies use it to show how much room for improvement is left. It is not in `Ports`, because
    it receives no actions. Query only trajectories that have arrived. Finished or dropped ones give empty
    sequences.
    """

    def output_tokens(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Return the number of tokens that each turn of the trajectory generates, starting at turn 0."""
        ...

    def tool_latency_s(self, trajectory_id: TrajectoryId) -> Sequence[float]:
        """Return the duration of the tool call after each turn, capped at the timeout.

        The last entry is the time needed to end the episode.
        """
        ...


@dataclass(frozen=True, slots=True)
class Ports:
    """The set of interfaces through which one backend, simulated or real, executes actions."""

    source: PromptSource
    environment: EnvironmentPort
    engines: RolloutEngines
    trainer: TrainerPort
    planner: PlannerPort
    clock: ClockPort


def dispatch(ports: Ports, action_id: ActionId, action: Action) -> None:  # noqa: C901 - one case a type
    """Send an action to the backend interface that executes it.

    The cases are ordered by frequency.
    """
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
    """Build the `TurnFailed` event, with no tokens, for a turn that never reached an engine."""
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
