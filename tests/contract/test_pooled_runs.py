"""A pooled pipeline is the same run in the simulator and in the executor, here on stand-in engines and trainers.

Both play one table of turns, one trajectory at a time, so that the order of events does not depend on any timing.
"""

import json
from collections import defaultdict
from dataclasses import dataclass, field, replace

import pytest

from libra.core import events as ev
from libra.core.actions import StartTrainStep
from libra.fleet.allocators.baselines import StaticSplit
from libra.fleet.pool_client import STALLED, PoolProtocol
from libra.fleet.view import Move
from libra.job.fleet import resolve_fleet
from libra.record.fleet_runs.metrics import Standing
from libra.record.fleet_runs.record import fields_text
from sim.backend.config import SimConfig
from sim.fleet.config import FleetSimConfig
from sim.fleet.simulation import simulate_fleet
from tests.support.fake_fleet import LAYOUTS, fleet_document, for_both, run_fake_fleet
from tests.support.virtual_time import use_virtual_time

TURNS = "trajectory_id,group_id,turn,prompt_tokens,output_tokens,reward\n" + "".join(
    f"{i},{i // 2},0,{10 + i % 5},{2 + i % 3},{i % 2 if i // 2 % 3 else 1}\n" for i in range(96)
)
"""Every third group has equal rewards."""
JOB = (
    "executor.playback=true",
    *for_both(
        "workload={kind: environment, simulated: {kind: turns, path: turns.csv, order: file}}",
        "n_samples=2",
        "max_concurrent_rollouts=1",
        "max_head_offpolicyness=0",
    ),
)
STATIC = "fleet.allocator={kind: static_split}"
ESTIMATES = ("expected_s", "gpu_s_each", "epoch")


@dataclass(frozen=True)
class NeverConfig:
    pass


class Never:
    """A training policy that never trains."""

    def __init__(self, config: NeverConfig, rng):
        pass

    def on_event(self, now, event, view):
        return ()


@dataclass
class Played:
    """told: the pool's events as (pipeline, type, fields). steps: of each pipeline's own controller."""

    told: list = field(default_factory=list)
    steps: dict = field(default_factory=lambda: defaultdict(list))
    ends: dict = field(default_factory=dict)

    def own_events(self, name):
        """What the pipeline told the pool unasked, without its estimates of time and load."""
        return [
            (kind, {key: value for key, value in fields.items() if key not in ESTIMATES})
            for pipeline, kind, fields in self.told
            if pipeline == name and not kind.startswith("Rank")
        ]

    def moves(self, name, rank):
        return [
            kind for pipeline, kind, fields in self.told if (pipeline, fields.get("rank")) == (name, rank)
        ]

    def effects(self, name):
        steps = self.steps[name]
        return {
            "batches": [
                sorted(a.group_ids) for s in steps for a in s.actions if isinstance(a, StartTrainStep)
            ],
            "published": [s.event.version for s in steps if isinstance(s.event, ev.WeightsPublished)],
            "requests": [kind for kind, _ in self.own_events(name)].count("GpusRequested"),
            "end": self.ends[name],
        }


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Run a fleet in both drivers. Returns what each did, and the executor's run."""
    # The order of a streamed part's end and the next turn's must not follow the load.
    use_virtual_time(monkeypatch)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(LAYOUTS, "apart", (4, [([0], [0, 1]), ([2], [2, 3])]))
    (tmp_path / "turns.csv").write_text(TURNS)
    played, follow = [], PoolProtocol.follow

    def watched(self, step):
        played[-1].steps[self._name].append(step)
        follow(self, step)

    monkeypatch.setattr(PoolProtocol, "follow", watched)

    def record(step):
        event = step.event
        name = getattr(event, "pipeline_id", "")
        played[-1].told.append((name, type(event).__name__, json.loads(fields_text(event))))

    def both(layout, *sets, **options):
        played.append(simulated := Played())
        document = fleet_document(tmp_path, layout, *JOB, *sets, "sim={rollouts: turns, debug: true}")
        run = simulate_fleet(
            resolve_fleet(document, {"sim": SimConfig}, {"sim": FleetSimConfig}), record=record
        )
        assert run.problem == ""
        played.append(real := Played())
        fake = run_fake_fleet(tmp_path, layout, *JOB, *sets, **options)
        assert fake.clashes == []
        real.told = [
            (row["pipeline_id"], row["type"], json.loads(row["fields"])) for row in fake.table("events")
        ]
        for each, runners in ((simulated, run.pipelines), (real, fake.ending.run.pipelines)):
            each.ends = {name: runner.standing for name, runner in runners.items()}
        return simulated, real, fake

    return both


def test_both_drivers_tell_a_contended_pool_the_same(play):
    simulated, real, _ = play("full")
    for name in "ab":
        assert simulated.own_events(name) == real.own_events(name)
    assert [kind for kind, _ in real.own_events("a")].count("ProgressReported") == 3 * 8


@pytest.mark.parametrize("streams", [False, True])
def test_replicas_sleep_and_wake_alike_and_a_streaming_trainer_asks_before_the_batch_is_complete(
    play, streams
):
    simulated, real, fake = play("apart", STATIC, *for_both(f"stream_training={streams}"))
    for name in "ab":
        assert simulated.own_events(name) == real.own_events(name)
        assert simulated.moves(name, 0) == real.moves(name, 0) == ["RankAwake", "RankAsleep"] * 3
        assert simulated.moves(name, 1) == real.moves(name, 1) == ["RankAwake"]
    kinds = [kind for kind, _ in real.own_events("a")[6:]]
    assert (kinds.index("GpusRequested") < kinds.index("DemandClosed")) == streams
    parts = [call for call in fake.trainers["a"].calls if call.startswith("accumulate")]
    first_three = [f"accumulate {step + 1} {[4 * step + i for i in range(3)]} on []" for step in range(3)]
    assert parts == (first_three if streams else [])
    assert [len(batch.samples) for batch in fake.trainers["a"].batches.values()] == [8] * 3


IN_ORDER = [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]
SETTINGS = {
    "default": ((), {}),
    "sync_interval": (("sync_interval=2", "max_head_offpolicyness=1"), {"published": [2]}),
    "dynamic sampling": (
        ("policies.training.dynamic_sampling=true",),
        {"batches": [[1, 2, 4, 5], [7, 8, 10, 11], [13, 14, 16, 17]]},
    ),
    "never trains": (
        (f"policies.training.kind={__name__}:Never",),
        {"batches": [], "published": [], "requests": 2, "end": Standing.FAILED},
    ),
}


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_training_setting_changes_both_fleets_alike(play, setting):
    sets, changes = SETTINGS[setting]
    simulated, real, _ = play("one GPU", *for_both(*sets))
    expected = {"batches": IN_ORDER, "published": [1, 2], "requests": 5, "end": Standing.FINISHED} | changes
    for name in "ab":
        assert simulated.effects(name) == real.effects(name) == expected
    if setting == "never trains":
        assert ("PipelineFailed", {"reason": STALLED}) in real.own_events("a")
        assert simulated.own_events("a") == real.own_events("a")


def test_a_streaming_trainer_whose_rollout_has_no_replica_discards_and_lets_go(play, monkeypatch):
    decide = StaticSplit.decide

    def no_replica_beside_a_trainer(self, view):
        plan = decide(self, view)
        training = {gang.pipeline_id for gang in view.gangs.values()}
        spare = tuple(Move(name, 1) for name in sorted(training) if view.pipelines[name].active & 0b10)
        wake = tuple(move for move in plan.wake if move.pipeline_id not in training)
        return replace(plan, sleep=(*plan.sleep, *spare), wake=wake)

    monkeypatch.setattr(StaticSplit, "decide", no_replica_beside_a_trainer)
    simulated, real, fake = play("apart", STATIC, *for_both("stream_training=true", "total_steps=1"))
    assert simulated.own_events("a") == real.own_events("a")
    assert real.effects("a") == {
        "batches": IN_ORDER[:1],
        "published": [],
        "requests": 4,
        "end": Standing.FINISHED,
    }
    computed = [call for call in fake.trainers["a"].calls if call.startswith(("accumulate", "step"))]
    assert computed == ["accumulate 1 [0, 1, 2] on []", "accumulate 1 [] on []", "step 1"]
    assert len(fake.trainers["a"].batches[1].samples) == 8


@pytest.mark.parametrize("allocator", ["fair_share", "static_split", "gap_ratio", "round_robin"])
def test_streaming_trainers_that_need_each_others_gpus_finish(play, allocator):
    simulated, real, _ = play(
        "full", f"fleet.allocator={{kind: {allocator}}}", *for_both("stream_training=true")
    )
    for name in "ab":
        for each in (simulated, real):
            assert (each.effects(name)["batches"], each.ends[name]) == (IN_ORDER, Standing.FINISHED)
