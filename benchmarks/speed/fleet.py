"""Speed of the allocators: how long the pool's controller takes to answer an event, on one core.

    python -m benchmarks.speed.fleet [--allocators fair_share,gap_ratio] [--events 20000] [--reach window]

100 pipelines on 1,024 GPUs in nodes of 8. Each opens demand, reports its progress fifty times, closes it, and trains;
engines take 5 s to sleep and 15 s to wake. With `--reach window` a pipeline may use 8 to 32 nodes in a row, with
`all` the whole pool. What is timed is `FleetController.handle`, in CPU time: ledger, allocator, checks of the plan.
`decided` are the events for which the allocator was asked.
"""

import argparse
import gc
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final, NamedTuple

import numpy as np

from libra.core.streams import stream
from libra.fleet import events as ev
from libra.fleet.allocators.registry import ALLOCATORS, make_allocator
from libra.fleet.controller import Allocation, FleetController
from libra.fleet.events import GrantGpus, SleepRank, WakeRank
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import ClusterSpec, MoveCosts, PipelineSpec
from libra.fleet.view import Allocator, FleetPlan, FleetView

NUM_PIPELINES: Final = 100
NUM_NODES: Final = 128
GPUS_PER_NODE: Final = 8
NUM_REPORTS: Final = 50
"""A report for each 2 %."""
COSTS: Final = MoveCosts(sleep_s=5.0, wake_s=15.0)


class Asked:
    """An allocator, and how often it was asked."""

    def __init__(self, allocator: Allocator) -> None:
        self.minds_progress = getattr(allocator, "minds_progress", True)
        self.times = 0
        self._allocator = allocator

    def decide(self, view: FleetView) -> FleetPlan:
        """What the allocator says."""
        self.times += 1
        return self._allocator.decide(view)


class Took(NamedTuple):
    """Of one event. is_decided: the allocator was asked."""

    event: str
    is_decided: bool
    cpu_s: float


@dataclass
class World:
    """Pipelines that roll out and train for ever, whatever they get."""

    fleet: FleetController
    asked: Asked
    rng: np.random.Generator
    took: list[Took] = field(default_factory=list[Took])
    due: list[tuple[float, int, ev.FleetEvent]] = field(
        default_factory=list[tuple[float, int, ev.FleetEvent]]
    )
    num: int = 0
    moves: int = 0

    def later(self, at_s: float, event: ev.FleetEvent) -> None:
        """Something happens then."""
        self.num += 1
        heappush(self.due, (at_s, self.num, event))

    def run(self, num_events: int) -> None:
        """So many events."""
        look_again_s = float("inf")
        for _ in range(num_events):
            if look_again_s < self.due[0][0]:
                now_s, event = look_again_s, ev.Tick()
            else:
                now_s, _, event = heappop(self.due)
            times, began_s = self.asked.times, time.process_time()
            step = self.fleet.handle(now_s, event)
            cpu_s = time.process_time() - began_s
            self.took.append(Took(type(event).__name__, self.asked.times > times, cpu_s))
            assert not step.refused, step.refused
            look_again_s = step.look_again_s
            self.moves += sum(len(plan.sleep) for plan in step.plans)
            for at_s, answer in self._answers(now_s, event):
                self.later(at_s, answer)
            for command in step.commands:
                match command:
                    case SleepRank(name, rank, epoch):
                        self.later(now_s + COSTS.sleep_s, ev.RankAsleep(name, rank, epoch))
                    case WakeRank(name, rank, epoch):
                        self.later(now_s + COSTS.wake_s, ev.RankAwake(name, rank, epoch))
                    case GrantGpus(name, role):
                        self.later(now_s + float(self.rng.uniform(60, 300)), ev.GpusReleased(name, role))
                    case _:
                        raise AssertionError(command)

    def _answers(self, now_s: float, event: ev.FleetEvent) -> Iterator[tuple[float, ev.FleetEvent]]:
        """What a pipeline does next."""
        match event:
            case ev.GpusReleased(name):
                rollout_id = self.fleet.view.pipelines[name].demand.rollout_id + 1
                yield now_s, ev.DemandOpened(name, rollout_id, 512, 10.0)
            case ev.DemandOpened(name, rollout_id, target):
                rollout_s = float(self.rng.uniform(200, 900))
                for report in range(1, NUM_REPORTS):
                    at_s = now_s + rollout_s * report / NUM_REPORTS
                    yield at_s, ev.ProgressReported(name, rollout_id, target * report // NUM_REPORTS, target)
                yield now_s + rollout_s, ev.DemandClosed(name, rollout_id)
            case ev.DemandClosed(name):
                yield now_s, ev.GpusRequested(name, Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING, 180.0)
            case _:
                return


def pipelines(rng: np.random.Generator, reach: str) -> Iterator[PipelineSpec]:
    """Rollout on nodes in a row, trainer on one to four of them."""
    for number in range(NUM_PIPELINES):
        nodes = NUM_NODES if reach == "all" else int(rng.integers(8, 33))
        first = int(rng.integers(0, NUM_NODES - nodes + 1))
        infer = tuple(range(first * GPUS_PER_NODE, (first + nodes) * GPUS_PER_NODE))
        at = int(rng.integers(0, nodes - 4)) * GPUS_PER_NODE
        train = infer[at : at + int(rng.integers(1, 5)) * GPUS_PER_NODE]
        clusters = {
            Role.ACTOR_INFER: ClusterSpec(infer, int(rng.choice([1, 2, 4, 8]))),
            Role.ACTOR_TRAIN: ClusterSpec(train, len(train)),
        }
        yield PipelineSpec(f"p{number:02}", clusters, float(rng.choice([1.0, 1.0, 2.0])), COSTS)


def measure(kind: str, num_events: int, reach: str) -> World:
    """A warm pool under load."""
    rng = stream(1, "bench.fleet")
    asked = Asked(make_allocator(kind))
    fleet = FleetController(NUM_NODES * GPUS_PER_NODE, Allocation(asked))
    backend = World(fleet, asked, rng)
    for spec in pipelines(rng, reach):
        name = spec.pipeline_id
        for event in (
            ev.PipelineRegistered(spec),
            ev.PipelineAdmitted(name),
            ev.GpusRequested(name, Role.ACTOR_INFER, Priority.INITIALIZATION),
            ev.GpusReleased(name, Role.ACTOR_INFER),
        ):
            assert not fleet.handle(0.0, event).refused
        backend.later(float(rng.uniform(0, 600)), ev.DemandOpened(name, 0, 512, 10.0))
    backend.run(num_events // 2)
    backend.took.clear()
    gc.collect()
    backend.run(num_events)
    return backend


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.fleet", description="Speed of the allocators."
    )
    parser.add_argument("--allocators", default=",".join(ALLOCATORS), help="comma list")
    parser.add_argument("--events", type=int, default=20_000)
    parser.add_argument("--reach", choices=["window", "all"], default="window")
    parser.add_argument("--by-event", action="store_true", help="decided events by type")
    args = parser.parse_args()
    print(f"{'allocator':14} {'event':18} {'number':>7} {'median ms':>10} {'p99 ms':>8} {'max ms':>8}")
    for kind in args.allocators.split(","):
        backend = measure(kind, args.events, args.reach)
        rows = {"all": backend.took, "decided": [one for one in backend.took if one.is_decided]}
        for name in sorted({one.event for one in backend.took}) if args.by_event else ():
            rows[name] = [one for one in rows["decided"] if one.event == name]
        for name, took in rows.items():
            if took:
                median, p99, most = np.percentile([1e3 * one.cpu_s for one in took], [50, 99, 100])
                print(f"{kind:14} {name:18} {len(took):7,} {median:10.3f} {p99:8.2f} {most:8.2f}")
        awake = sum(pipeline.serving_gpus.bit_count() for pipeline in backend.fleet.view.pipelines.values())
        print(f"{'':14} {backend.moves:,} ranks put to sleep; at the end {awake} GPUs serve")
    return 0


if __name__ == "__main__":
    sys.exit(main())
