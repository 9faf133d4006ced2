"""The pipeline's side: order of things, and what is given back after an error."""

from collections.abc import Callable

import pytest

from libra.fleet import events as ev
from libra.fleet.pipeline_loops import (
    Cancelled,
    Do,
    Ended,
    Get,
    LoopConfig,
    Member,
    Operation,
    Running,
    Steps,
    Tell,
    Until,
    Work,
)


class World:
    """Performs everything at once, keeps the order, and fails where told to."""

    def __init__(
        self, fails: Callable[[Operation], bool] = lambda _: False, lasts: Work | None = None
    ) -> None:
        self.log: list[str] = []
        self.targets: list[int] = []
        self._lasts = lasts
        self._under_way: dict[str, Ended] = {}
        self._fails = fails
        self._waiting: list[tuple[Until, Ended]] = []
        self.errors: list[BaseException | None] = []

    def perform(self, operation: Operation, ended: Ended) -> None:
        """See `Running`."""
        match operation:
            case Do():
                self.log.append(f"{operation.work} {operation.step}")
                if operation.work is self._lasts:
                    self._under_way[self.log[-1]] = ended
                    return
            case Get():
                self.log.append(f"get {operation.request.role}")
            case Tell():
                self.log.append(type(operation.event).__name__)
                if isinstance(operation.event, ev.DemandOpened):
                    self.targets.append(operation.event.target)
            case Until():
                if not operation.condition():
                    self._waiting.append((operation, ended))
                    return
        if self._fails(operation):
            raise OSError(f"broken: {self.log[-1]}")
        ended(None)

    def run(self, *generators: Steps) -> None:
        """Until nothing goes on."""
        for steps in generators:
            Running(steps, self.perform, self.errors.append).start()
        self._look()

    def end(self, what: str) -> None:
        """Something that lasts is over."""
        self._under_way.pop(what)(None)
        self._look()

    def _look(self) -> None:
        while ready := [each for each in self._waiting if each[0].condition()]:
            self._waiting.remove(ready[0])
            ready[0][1](None)


def test_two_rollouts_on_policy() -> None:
    """Demand before dispatch, sync before release, the next rollout after both."""
    member = Member("a", LoopConfig(num_rollouts=2, trajectories=8))
    backend = World()
    backend.run(member.rollouts(), member.training())
    step = ["get actor_train", "train {}", "publish {}", "sync {}", "GpusReleased"]
    rollout = ["DemandOpened", "dispatch {}", "rollout {}", "DemandClosed"]
    assert backend.log == [line.format(i) for i in range(2) for line in (*rollout, *step)]
    assert backend.errors == [None, None]


def test_a_rollout_may_be_ahead_by_the_lag() -> None:
    """With a lag of one the second rollout is dispatched while the first is under way, and the third is not."""
    member = Member("a", LoopConfig(num_rollouts=4, trajectories=8, max_lag=1))
    backend = World(lasts=Work.ROLLOUT)
    backend.run(*[member.rollouts() for _ in range(member.num_at_once)], member.training())
    assert backend.log == [
        "DemandOpened",
        "dispatch 0",
        "rollout 0",
        "DemandOpened",
        "dispatch 1",
        "rollout 1",
    ]
    assert backend.targets == [8, 16]
    backend.end("rollout 1")
    assert backend.log[-1] == "rollout 1", "demand stays open, and steps keep their order"
    backend.end("rollout 0")
    assert "DemandClosed" in backend.log
    assert backend.log.index("train 0") < backend.log.index("dispatch 2") < backend.log.index("dispatch 3")


def test_nothing_happens_without_rollouts() -> None:
    member = Member("a", LoopConfig(num_rollouts=0, trajectories=8))
    backend = World()
    backend.run(member.rollouts(), member.training())
    assert backend.log == []


@pytest.mark.parametrize("work", [Work.TRAIN, Work.PUBLISH, Work.SYNC])
def test_a_failed_step_gives_its_gpus_back_once(work: Work) -> None:
    """And the error stays the one that it was."""
    member = Member("a", LoopConfig(num_rollouts=2, trajectories=8))
    backend = World(lambda operation: isinstance(operation, Do) and operation.work is work)
    backend.run(member.rollouts(), member.training())
    assert backend.log.count("GpusReleased") == 1
    assert isinstance(backend.errors[0], OSError)
    if work is Work.TRAIN:
        assert "publish 0" not in backend.log


def test_a_request_that_is_refused_releases_nothing() -> None:
    """A39: there is nothing to release, and nothing is trained."""
    member = Member("a", LoopConfig(num_rollouts=1, trajectories=8))
    backend = World(lambda operation: isinstance(operation, Get))
    backend.run(member.rollouts(), member.training())
    assert backend.log[-1] == "get actor_train"


def test_an_error_of_the_release_does_not_hide_the_first() -> None:
    """A37: it is the first that says what went wrong."""
    member = Member("a", LoopConfig(num_rollouts=1, trajectories=8))

    def fails(operation: Operation) -> bool:
        released = isinstance(operation, Tell) and isinstance(operation.event, ev.GpusReleased)
        return released or (isinstance(operation, Do) and operation.work is Work.TRAIN)

    backend = World(fails)
    backend.run(member.rollouts(), member.training())
    assert [str(error) for error in backend.errors if error] == ["broken: train 0"]
    assert backend.log.count("GpusReleased") == 1
    assert backend.log[-1] == "GpusReleased"


def test_cancelled_at_any_point_the_gpus_go_back_exactly_once() -> None:
    """Every operation of a step in turn is the one under way."""
    for last in range(1, 8):
        member = Member("a", LoopConfig(num_rollouts=1, trajectories=8))
        member.rolled_out.add(0)
        held: list[int] = []
        log: list[Operation] = []

        def perform(operation: Operation, ended: Ended, last: int = last, log: list[Operation] = log) -> None:
            log.append(operation)
            if len(log) != last:
                ended(None)

        errors: list[BaseException | None] = []
        running = Running(member.training(), perform, errors.append)
        running.start()
        at = running.operation
        running.cancel()
        held = [1 if isinstance(op, Get) and op is not at else 0 for op in log]
        released = [op for op in log if isinstance(op, Tell) and isinstance(op.event, ev.GpusReleased)]
        assert len(released) == sum(held)
        assert errors == [None] or isinstance(errors[0], Cancelled)


def test_many_operations_that_end_at_once_do_not_nest() -> None:
    """More of them than Python has stack."""

    def many() -> Steps:
        for _ in range(5000):
            yield Do(Work.TRAIN)

    backend = World()
    backend.run(many())
    assert backend.errors == [None]
