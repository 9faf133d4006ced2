"""Simulates the trainer's steps, weight publications and resizes, as an implementation of `TrainerPort`."""

from collections.abc import Callable

from libra.core import events as ev
from libra.core.actions import AccumulateGradients, PublishWeights, ResizeTrainer, StartTrainStep
from libra.core.errors import UserError
from libra.core.ids import ActionId, FailureKind, GroupId, ReplicaStatus, WeightVersion
from libra.core.ports import Emit
from libra.core.views import ClusterView
from sim.backend.plan import Cluster, TrainerPlan, whole_step_s
from sim.backend.source import GroupPrompts
from sim.engine.clock import Clock, to_seconds, to_ticks


class SimTrainer:
    """A simulated trainer that runs one train step at a time and then publishes the weights.

    A resize waits until no work is in flight. Steps requested meanwhile run after the resize. A weight
    publication runs before a waiting resize, because it is short and replicas need it.

    A resize discards accumulated gradients, so the step recomputes them. Borrowing or returning rollout GPUs
    is the exception, and keeps them.

    Weight broadcasts never overlap with steps or resizes, and have priority. One broadcast serves all waiting
    replicas.

    Args:
        plan: The step and publication times from the cost model.
        cluster: The cluster's layouts and resize costs, or None if the trainer is never resized.
        prompts: The groups' sequence lengths and prompts.
        view: The controller's cluster view, which shows whether a replica has yet to load the published weights.
    """

    def __init__(
        self,
        clock: Clock,
        plan: TrainerPlan,
        emit: Emit,
        cluster: Cluster | None,
        prompts: GroupPrompts,
        view: ClusterView,
    ) -> None:
        self._prompts = prompts
        self._view = view
        self.hold_end: Callable[[Callable[[], None]], None] | None = None
        """An optional hook that delays the report of a finished step. It receives the reporting callback, and
        calls it once no evaluation is in progress.
        """
        self._kept_groups: set[GroupId] = set()  # The groups whose accumulated gradients are still valid.
        self._clock = clock
        self._plan = plan
        self._trainers = None if cluster is None else cluster.trainers
        self._has = ((), ()) if cluster is None else (cluster.train_layout, cluster.node_gpus)
        self._restart = None if cluster is None else cluster.restart
        self._emit = emit
        self._version = 0
        self._num_running = 0  # Steps and publications in flight.
        # A prepared resize that is waiting for in-flight work to finish.
        self._change: Callable[[], None] | None = None
        self._changing = self._has_loans = False
        self._held: list[Callable[[], None]] = []  # Requests that are waiting for the resize.
        self._computing = False
        self._sending = 0  # The number of replicas in the current broadcast.
        # The replicas that are waiting for a broadcast.
        self._receivers: list[Callable[[Callable[[], None]], None]] = []
        self._after_broadcast: list[Callable[[], None]] = []
        self.steps: list[tuple[int, float]] = []  # (trajectories, seconds) of each finished step.
        self.streamed_s: list[float] = []  # The gradient accumulation time before each step.
        self._accumulated_s = 0.0
        self.published_version = WeightVersion(0)

    def resume_at(self, version: WeightVersion) -> None:
        """Set both the current and the published weight version to `version`, to resume a run."""
        self._version = self.published_version = version

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Simulate gradient accumulation for part of the next step, then emit `GradientsAccumulated`."""
        if self._changing or self._change is not None:
            self._held.append(lambda: self._accumulate(action_id, action))
        else:
            self._accumulate(action_id, action)

    def _accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        if self._sending or self._receivers:
            self._after_broadcast.append(lambda: self.accumulate(action_id, action))
            return
        start_t, self._computing = self._clock.now, True

        def done() -> None:
            self._computing = False
            self._accumulated_s += to_seconds(self._clock.now - start_t)
            self._finish_operation(
                ev.GradientsAccumulated(action_id, to_seconds(start_t), to_seconds(self._clock.now))
            )

        self._num_running += 1
        if action.group_ids:
            self._kept_groups.update(action.group_ids)
            num_ranks = len(action.dp_ranks)
            if self._plan.shared_s:
                seconds = self._plan.shared_s(self._prompts.groups(action.group_ids), num_ranks, True, False)
            else:
                lengths = self._prompts.lengths(action.group_ids)
                seconds = self._plan.streamed_part_s(lengths, num_ranks, last=False)
        else:
            self._kept_groups.clear()
            seconds = 0.0
        self._clock.call_later(max(1, to_ticks(seconds)), done)

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Simulate a train step, then emit `TrainStepFinished`."""
        if self._changing or self._change is not None:
            self._held.append(lambda: self._step(action_id, action))
        elif self._has_outdated_replica():
            # As in the executor, a weight load that the controller issues in the same instant goes first.
            self._num_running += 1
            self._clock.call_later(0, lambda: self._deferred_step(action_id, action))
        else:
            self._step(action_id, action)

    def _has_outdated_replica(self) -> bool:
        replicas = self._view.replicas_in(ReplicaStatus.READY)
        return any(each.weight_version < self.published_version and not each.loading for each in replicas)

    def _deferred_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        self._num_running -= 1
        self._step(action_id, action)

    def _step(self, action_id: ActionId, action: StartTrainStep) -> None:
        if self._sending or self._receivers:
            self._after_broadcast.append(lambda: self.start_step(action_id, action))
            return
        start_t, self._computing = self._clock.now, True

        def done() -> None:
            self._computing = False
            self._version += 1
            self.steps.append((action.num_trajectories, to_seconds(self._clock.now - start_t)))
            self.streamed_s.append(self._accumulated_s)
            self._accumulated_s = 0.0
            if self.hold_end is None:
                report()
                return
            self.hold_end(report)
            self._broadcast_if_idle()

        def report() -> None:
            self._finish_operation(
                ev.TrainStepFinished(
                    action_id,
                    WeightVersion(self._version),
                    action.num_trajectories,
                    action.num_tokens,
                    to_seconds(start_t),
                    to_seconds(self._clock.now),
                )
            )

        self._num_running += 1
        kept, self._kept_groups = self._kept_groups, set()
        rest = [each for each in action.group_ids if each not in kept]
        if self._plan.shared_s:
            step_s = self._plan.shared_s(self._prompts.groups(rest), 0, bool(kept), True)
        elif kept:
            step_s = self._plan.streamed_part_s(self._prompts.lengths(rest), last=True)
        else:
            step_s = whole_step_s(self._plan.step_s, self._prompts.lengths(rest))
        self._clock.call_later(max(1, to_ticks(step_s)), done)

    def publish(self, action_id: ActionId, action: PublishWeights) -> None:
        """Simulate publishing a weight version, then emit `WeightsPublished`."""
        if self._changing:
            self._held.append(lambda: self._publish(action_id, action))
        else:
            self._publish(action_id, action)

    def _publish(self, action_id: ActionId, action: PublishWeights) -> None:
        start_t = self._clock.now

        def done() -> None:
            self.published_version = action.version
            self._finish_operation(
                ev.WeightsPublished(
                    action_id, action.version, to_seconds(start_t), to_seconds(self._clock.now)
                )
            )

        self._num_running += 1
        self._clock.call_later(to_ticks(self._plan.publish_s), done)

    def broadcast(self, begin: Callable[[Callable[[], None]], None]) -> None:
        """Queue a replica for the next weight broadcast.

        Args:
            begin: Starts the replica's weight load once the trainer is free. It receives a callback to call
                when the load ends.
        """
        self._receivers.append(begin)
        # Deferred, so that replicas that request weights at the same time share the broadcast.
        self._clock.call_later(0, self._broadcast_if_idle)

    def _broadcast_if_idle(self) -> None:
        if self._receivers and not (self._computing or self._sending or self._changing):
            receivers, self._receivers = self._receivers, []
            self._sending = len(receivers)
            for begin in receivers:
                begin(self._on_replica_loaded)

    def _on_replica_loaded(self) -> None:
        self._sending -= 1
        if not self._sending:
            # Deferred, so that with serial reloads the next replica can request its weights first.
            self._clock.call_later(0, self._resume)

    def _resume(self) -> None:
        self._broadcast_if_idle()
        waiting, self._after_broadcast = self._after_broadcast, []
        for begin in waiting:
            begin()
        self._resize_if_idle()

    def _finish_operation(self, event: ev.Event) -> None:
        """Emit the event that ends a step, accumulation or publication, then start any waiting broadcast or resize.

        The event's handlers may request more work synchronously.
        """
        self._num_running -= 1
        self._emit(event)
        self._broadcast_if_idle()
        self._resize_if_idle()

    def resize(self, action_id: ActionId, action: ResizeTrainer) -> None:
        """Simulate a change of the trainer's layout between steps. Training continues while new ranks boot."""
        try:
            if self._trainers is None:
                raise UserError("this backend's trainer cannot change its layout")
            plan = self._trainers.plan(action.train_layout)
            layout, node_gpus = self._has
            moves = action.node_gpus != node_gpus
            time = self._trainers.resize(layout, action.train_layout, moves=moves)
            if self._restart is not None and not (action.lent or self._has_loans):
                time = self._restart
        except UserError as error:
            self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, str(error)))
            return

        def prepared() -> None:
            self._change = lambda: self._pause_for_resize(action_id, action, plan, time.stall_s)
            self._resize_if_idle()

        self._clock.call_later(to_ticks(time.boot_s), prepared)

    def _resize_if_idle(self) -> None:
        change = self._change
        if change is not None and not (self._num_running or self._sending or self._receivers):
            self._change = None
            self._changing = True
            change()

    def _pause_for_resize(
        self, action_id: ActionId, action: ResizeTrainer, plan: TrainerPlan, stall_s: float
    ) -> None:
        start_t = self._clock.now

        def done() -> None:
            self._plan, self._has = plan, (action.train_layout, action.node_gpus)
            if not action.lent and not self._has_loans:
                self._kept_groups.clear()
            self._changing, self._has_loans = False, bool(action.lent)
            self._broadcast_if_idle()
            held, self._held = self._held, []
            for begin in held:
                begin()
            now_s = to_seconds(self._clock.now)
            self._emit(
                ev.TrainerResized(
                    action_id, action.train_layout, action.node_gpus, to_seconds(start_t), now_s
                )
            )

        self._clock.call_later(to_ticks(stall_s), done)
