"""A world for the pool's controller: engines that answer after a delay, trainers that end, and a clock that jumps."""

from collections.abc import Callable, Sequence
from heapq import heappop, heappush

from libra.fleet import events as ev
from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.controller import Allocation, FleetConfig, FleetController, FleetStep
from libra.fleet.events import GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.view import NO_CHANGE, Allocator, FleetPlan, FleetView, Move, PipelineView


class Switch:
    """An allocator that can be off, so that a test can put a pool in any state before the first decision.

    forced: the next plan, whatever the allocator would say.
    """

    def __init__(self, allocator: Allocator) -> None:
        self.allocator = allocator
        self.minds_progress = getattr(allocator, "minds_progress", True)
        self.is_on = True
        self.forced = NO_CHANGE

    def decide(self, view: FleetView) -> FleetPlan:
        """What the allocator says."""
        if self.forced:
            plan, self.forced = self.forced, NO_CHANGE
            return plan
        return self.allocator.decide(view) if self.is_on else NO_CHANGE


class CheckedFairShare(FairShare):
    """Every plan is compared with that of an allocator that has kept nothing."""

    def decide(self, view: FleetView) -> FleetPlan:
        """What both say."""
        plan = super().decide(view)
        assert plan == FairShare().decide(view)
        return plan


class FleetWorld:
    """The ledger is recounted after every event.

    delay: seconds that the next engine or trainer takes to answer. steps: what the controller has said so far.
    look_again_s: when it wants a `Tick`.
    """

    def __init__(self, num_gpus: int, allocator: Allocator, delay: Callable[[], float] = lambda: 0.0) -> None:
        self.switch = Switch(allocator)
        self.fleet = FleetController(num_gpus, Allocation(self.switch), FleetConfig(debug=True))
        self.now_s = 0.0
        self.steps: list[FleetStep] = []
        self.train_s: dict[str, float] = {}
        self._delay = delay
        self._due: list[tuple[float, int, ev.FleetEvent]] = []
        self._num = 0
        self.look_again_s = float("inf")

    @property
    def view(self) -> FleetView:
        """The ledger."""
        return self.fleet.view

    @property
    def plans(self) -> list[FleetPlan]:
        """All that changed something."""
        return [plan for step in self.steps for plan in step.plans]

    def of(self, name: str) -> PipelineView:
        """A pipeline."""
        return self.view.pipelines[name]

    def add(self, *specs: PipelineSpec) -> None:
        """Pipelines that build their engines as soon as they get the GPUs."""
        for spec in specs:
            name = spec.pipeline_id
            self.send(ev.PipelineRegistered(spec), ev.PipelineAdmitted(name))
            self.send(ev.GpusRequested(name, Role.ACTOR_INFER, Priority.INITIALIZATION))

    def send(self, *events: ev.FleetEvent) -> list[FleetPlan]:
        """Events now, and what answers at once; returns the plans."""
        before = len(self.steps)
        for event in events:
            self._handle(event)
            self.run(0.0)
        return [plan for step in self.steps[before:] for plan in step.plans]

    def wake(self, name: str, *ranks: int) -> None:
        """These ranks wake, whatever the allocator thinks of it."""
        self.switch.forced = FleetPlan(wake=tuple(Move(name, rank) for rank in ranks))
        self.send(ev.Tick())

    def decide(self) -> list[FleetPlan]:
        """The allocator is on from now; returns the plans that it makes at once."""
        self.switch.is_on = True
        return self.send(ev.Tick())

    def train(self, name: str, train_s: float, expected_s: float = float("inf")) -> None:
        """Ask for the trainer's GPUs, and give them back so long after they were granted."""
        self.train_s[name] = train_s
        self.send(ev.GpusRequested(name, Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING, expected_s))

    def run(self, for_s: float) -> list[FleetPlan]:
        """Let time pass; returns the plans."""
        before, until_s = len(self.steps), self.now_s + for_s
        while True:
            next_s = min(self._due[0][0] if self._due else float("inf"), self.look_again_s)
            if next_s > until_s:
                break
            self.now_s = max(self.now_s, next_s)
            if self._due and self._due[0][0] <= self.now_s:
                self._handle(heappop(self._due)[2])
            else:
                self._handle(ev.Tick())
                assert self.look_again_s > self.now_s, "asked to look again at once, for ever"
            assert len(self.steps) < before + 20_000, "the pool does not come to rest"
        self.now_s = until_s if for_s != float("inf") else self.now_s
        return [plan for step in self.steps[before:] for plan in step.plans]

    def _handle(self, event: ev.FleetEvent) -> None:
        is_known = getattr(event, "pipeline_id", None) in self.view.pipelines
        step = self.fleet.handle(self.now_s, event)
        assert not (step.refused and is_known), step.refused
        self.steps.append(step)
        self.look_again_s = step.look_again_s
        for command in step.commands:
            self._answer(command)

    def _answer(self, command: object) -> None:
        delay_s = self._delay()
        match command:
            case SleepRank():
                answer = ev.RankAsleep(command.pipeline_id, command.rank, command.epoch)
            case WakeRank():
                answer = ev.RankAwake(command.pipeline_id, command.rank, command.epoch)
            case GrantGpus():
                answer = ev.GpusReleased(command.pipeline_id, command.role)
                if command.role is Role.ACTOR_TRAIN:
                    delay_s = self.train_s[command.pipeline_id]
            case StopPipeline():
                answer = ev.PipelineStopped(command.pipeline_id)
            case _:
                return
        self._num += 1
        heappush(self._due, (self.now_s + delay_s, self._num, answer))


def moved(plans: Sequence[FleetPlan]) -> list[tuple[list[str], list[str]]]:
    """Plans as ranks that sleep and wake: `[(["a0"], ["b0"])]`."""
    return [
        (
            [f"{move.pipeline_id}{move.rank}" for move in plan.sleep],
            [f"{move.pipeline_id}{move.rank}" for move in plan.wake],
        )
        for plan in plans
    ]
