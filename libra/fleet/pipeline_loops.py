"""The rollout and training loops of one pipeline in a shared GPU pool, and a callback-based runner.

The loops are generators that yield operations: request GPUs (`Get`), send an event (`Tell`), run work (`Do`)
or wait (`Until`). A runner performs each operation or throws its error into the generator. Ordering and
cleanup are thus plain Python, testable without a backend.

`max_lag + 1` rollout loops run concurrently, at most `max_lag` steps ahead of training. A train step is:

    get GPUs -> train -> publish weights and offload trainer -> sync awake engines -> release

The pool is notified before a rollout is dispatched. A step releases its GPUs exactly once, even after
a failure or cancellation. Engines serve only published weights.
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeAlias

from libra.core.ids import Word
from libra.core.value import value
from libra.fleet import events as ev
from libra.fleet.names import Priority, Role


class Work(Word):
    """The kinds of work that a pipeline's loops ask its backend to perform.

    Attributes:
        ROLLOUT: Wait for all trajectories of a rollout.
        PUBLISH: Copy the weights to host memory, put the trainer to sleep and confirm its GPUs are free.
        SYNC: Send the latest published weights to the awake replicas.
    """

    BUILD_TRAINER = "build_trainer"
    BUILD_ENGINES = "build_engines"
    DISPATCH = "dispatch"
    ROLLOUT = "rollout"
    TRAIN = "train"
    PUBLISH = "publish"
    SYNC = "sync"


@value
class Do:
    """An operation that runs `work` on the backend and throws any error into the yielding generator.

    Attributes:
        step: The rollout or train step that the work belongs to, or -1 during startup.
    """

    work: Work
    step: int = -1


@value
class Get:
    """An operation that requests GPUs from the pool and waits for the grant.

    If the yielding generator is cancelled meanwhile, its runner must cancel the request and give back any
    GPUs just granted.
    """

    request: ev.GpusRequested


@value
class Tell:
    """An operation that sends an event to the GPU pool, and throws `UserError` if it is rejected."""

    event: ev.FleetEvent


@value
class Until:
    """An operation that waits for a condition, which only this pipeline's other operations may change."""

    condition: Callable[[], bool]


Operation: TypeAlias = Do | Get | Tell | Until
Steps: TypeAlias = Generator[Operation, Any, None]


class Cancelled(BaseException):
    """The exception thrown into a stopped pipeline's generators. It triggers cleanup but is not an error."""


@dataclass(frozen=True, slots=True)
class LoopConfig:
    """The settings of a pipeline's rollout and training loops.

    Attributes:
        num_rollouts: The number of rollouts, whose ids begin at 0.
        trajectories: The batch size of each rollout and its train step.
        gpu_s_each: The expected GPU-seconds per trajectory.
        max_lag: How many steps ahead of the trainer a rollout may start. 0 is on-policy.
    """

    num_rollouts: int
    trajectories: int
    gpu_s_each: float = 1.0
    max_lag: int = 0


class Member:
    """The rollout and training loops of one pipeline in a shared GPU pool, written as generators.

    Method names match an external scheduler's API, so that training scripts written for it can use this pool.
    """

    def __init__(self, pipeline_id: str, config: LoopConfig) -> None:
        self.pipeline_id = pipeline_id
        self.config = config
        self.num_at_once = config.max_lag + 1
        """The maximum number of concurrent rollouts, and so the number of `rollouts` generators to run."""
        self._next_rollout = 0
        self.rolled_out: set[int] = set()
        """The ids of finished rollouts that have not been trained on yet."""
        self._open: set[int] = set()
        self.num_trained = 0
        self._has_train_gpus = False
        self._last_opened = -1

    # The two loops

    def rollouts(self) -> Steps:
        """Yield the operations of the rollout loop, which repeatedly runs the next unclaimed rollout."""
        config = self.config
        while (rollout_id := self._next_rollout) < config.num_rollouts:
            self._next_rollout += 1
            yield Until(lambda rollout_id=rollout_id: rollout_id <= self.num_trained + config.max_lag)
            self._open.add(rollout_id)
            yield from self.signal_rollout_demand(rollout_id, config.trajectories * len(self._open))
            yield Do(Work.DISPATCH, rollout_id)
            yield Do(Work.ROLLOUT, rollout_id)
            self._open.remove(rollout_id)
            if not self._open:
                yield Tell(ev.DemandClosed(self.pipeline_id, self._last_opened))
            self.rolled_out.add(rollout_id)

    def training(self) -> Steps:
        """Yield the operations of the training loop, in which step N trains on rollout N."""
        for step in range(self.config.num_rollouts):
            yield Until(lambda step=step: step in self.rolled_out)
            self.rolled_out.remove(step)
            try:
                yield from self.before_training(step)
                yield Do(Work.TRAIN, step)
            except BaseException:
                with suppress(Exception):  # Do not mask the original error.
                    yield from self.release_train_only(step)
                raise
            yield from self.after_training(step)
            self.num_trained = step + 1

    # Stages of the loops

    def initialize_pipeline(self) -> Steps:
        """Build the trainer and then the rollout engines, leaving both asleep."""
        yield from self._build(Role.ACTOR_TRAIN, Work.BUILD_TRAINER, Work.PUBLISH)
        yield from self._build(Role.ACTOR_INFER, Work.BUILD_ENGINES)

    def _build(self, role: Role, *works: Work) -> Steps:
        yield Get(ev.GpusRequested(self.pipeline_id, role, Priority.INITIALIZATION))
        for work in works:
            yield Do(work)
        yield Tell(ev.GpusReleased(self.pipeline_id, role))

    def signal_rollout_demand(self, rollout_id: int, target: int) -> Steps:
        """Notify the pool that a rollout is about to start, so that it wakes engines to serve it.

        This must precede the dispatch, because all engines may be asleep.

        Args:
            target: The trajectories needed, including those of other unfinished rollouts.
        """
        self._last_opened = rollout_id
        yield Tell(ev.DemandOpened(self.pipeline_id, rollout_id, target, self.config.gpu_s_each))

    def before_training(self, step: int) -> Steps:
        """Request the trainer's GPUs and wait until they are granted."""
        del step
        yield Get(ev.GpusRequested(self.pipeline_id, Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING))
        self._has_train_gpus = True

    def after_training(self, step: int) -> Steps:
        """Publish the new weights and sync the awake engines, then release the trainer's GPUs even on failure."""
        try:
            yield Do(Work.PUBLISH, step)
            yield Do(Work.SYNC, step)
        finally:
            yield from self.release_train_only(step)

    def release_train_only(self, step: int) -> Steps:
        """Release the trainer's GPUs, if it holds any, without publishing weights."""
        del step
        if self._has_train_gpus:
            self._has_train_gpus = False
            yield Tell(ev.GpusReleased(self.pipeline_id, Role.ACTOR_TRAIN))

    def shutdown_hard(self, reason: str = "shut down") -> Steps:
        """Ask the pool to close the pipeline and reclaim all its GPUs, even if one of its loops is stuck.

        The pool also drops the pipeline's GPU requests and rollout demand.
        """
        yield Tell(ev.PipelineClosed(self.pipeline_id, reason))


Ended: TypeAlias = Callable[[BaseException | None], None]
"""A completion callback, called once with an operation's error, or with None on success."""


class Running:
    """A callback-based runner that performs each operation yielded by one generator.

    Args:
        perform: Starts an operation, and either raises or calls its second argument on completion, possibly
            synchronously.
        ended: Called when the generator finishes, with its exception or None.
    """

    def __init__(self, steps: Steps, perform: Callable[[Operation, Ended], None], ended: Ended) -> None:
        self._steps = steps
        self._perform = perform
        self._ended = ended
        self._turn = 0  # Numbers the operations, so that a late completion after a cancellation is ignored.
        self._is_stepping = False
        self._result: tuple[int, BaseException | None] | None = None
        self.operation: Operation | None = None
        self.is_done = False

    def start(self) -> None:
        """Run the generator until an operation does not complete immediately."""
        self._resume(None)

    def cancel(self) -> None:
        """Abandon the current operation by throwing `Cancelled` into the generator, whose cleanup still runs."""
        if not self.is_done:
            self._resume(Cancelled())

    def _resume(self, error: BaseException | None) -> None:
        """Run the generator until it finishes or must wait, first throwing any `error` into it.

        Looping avoids deep recursion when many operations complete immediately.
        """
        self._is_stepping = True
        while True:
            self._turn += 1
            self._result = None
            try:
                operation = self._steps.send(None) if error is None else self._steps.throw(error)
            except StopIteration:
                return self._end(None)
            except BaseException as raised:
                return self._end(raised)
            self.operation = operation
            turn = self._turn
            try:
                self._perform(operation, lambda error, turn=turn: self._operation_ended(turn, error))
            except Exception as raised:
                self._result = (turn, raised)
            if self._result is None:
                break
            error = self._result[1]
        self._is_stepping = False

    def _operation_ended(self, turn: int, error: BaseException | None) -> None:
        if turn != self._turn or self.is_done:
            return
        if self._is_stepping:
            self._result = (turn, error)
        else:
            self._resume(error)

    def _end(self, error: BaseException | None) -> None:
        self.is_done, self.operation = True, None
        self._ended(error)
