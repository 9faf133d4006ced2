"""The task that shares loads: two processes in one directory on one virtual clock, and whole runs."""

import asyncio
import json
import threading
from dataclasses import dataclass

import pytest

from executor.config import resolve_for_executor
from executor.monitoring.shared_load import LoadFiles, Reading, SharedLoad
from executor.startup.plan import make_plan
from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import EndReason, ReplicaId
from libra.policies.routing.cmlfq import CmlfqConfig
from libra.policies.routing.cmlfq_cost import CmlfqCostConfig
from libra.record.reader import Run
from libra.system.locks import take_lock
from sim.validation.replay import replay
from tests.support.fake_run import document, run_fake
from tests.support.virtual_time import VirtualLoop
from tests.unit.libra.policies.board import Board

TTL_S, HEARTBEAT_S = 60.0, 10.0


async def at_once(work):
    """In the place of another thread, whose time would not be the loop's."""
    return work()


@dataclass
class LoopClock:
    loop: VirtualLoop

    def monotonic_s(self) -> float:
        return self.loop.time()

    unix_s = monotonic_s


class Process:
    """A router's state, its file, and what it hears."""

    def __init__(self, loop, folder, rank, aside=at_once) -> None:
        self.board, self.heard, self.said = Board((1, 1)), [], []
        self.loop = loop
        self.files = LoadFiles(folder, rank, ttl_s=TTL_S, clock=LoopClock(loop))
        self.shared = SharedLoad(
            self.files, self.board.state, self.hear, self.said.append, heartbeat_s=HEARTBEAT_S, aside=aside
        )
        self.task = loop.create_task(self.shared.run())

    def hear(self, event: ev.Event) -> None:
        self.heard.append((self.loop.time(), event))
        self.board.happens(event)

    def submit(self, replica: int) -> None:
        (one,) = self.board.arrive(self.board.next_trajectory)
        self.board.begin(one)
        self.board.submit(one, replica)


@pytest.fixture
def loop():
    made = VirtualLoop()
    yield made
    for task in asyncio.all_tasks(made):
        task.cancel()
    made.run_until_complete(asyncio.sleep(0))
    made.close()


def told(replicas=(), resident=(), turns=()) -> ev.PeerLoadsSampled:
    return ev.PeerLoadsSampled(tuple(map(ReplicaId, replicas)), resident, turns)


def pass_time(loop, seconds) -> None:
    loop.run_until_complete(asyncio.sleep(seconds))


def test_two_processes_hear_of_each_other_until_one_is_killed(loop, tmp_path):
    one, two = Process(loop, tmp_path, 0), Process(loop, tmp_path, 1)
    pass_time(loop, 0.5)
    for _ in range(3):
        one.submit(0)
    pass_time(loop, 10.0)
    assert two.heard == [(10.0, told([0], (3,), (3,)))]
    assert two.board.state.least_turns() == (1, 0)
    assert one.heard == []
    two.submit(1)
    pass_time(loop, 10.0)
    assert one.heard == [(20.0, told([1], (1,), (1,)))]
    one.task.cancel()  # killed: its file stays
    pass_time(loop, TTL_S - 15)
    assert len(two.heard) == 1
    pass_time(loop, 25.0)
    assert two.heard[1:] == [(80.0, told())]
    assert two.board.state.least_turns() == (0, 0)
    assert (one.said, two.said) == ([], [])


def test_who_ends_is_forgotten_at_the_next_heartbeat(loop, tmp_path):
    one, two = Process(loop, tmp_path, 0), Process(loop, tmp_path, 1)
    one.submit(0)
    pass_time(loop, 10.5)
    one.task.cancel()
    one.files.close()
    pass_time(loop, 10.0)
    assert [event for _, event in two.heard] == [told([0], (1,), (1,)), told()]


def test_a_load_that_changes_is_written_soon_and_once_a_second_at_most(loop, tmp_path):
    process = Process(loop, tmp_path, 0)
    file = tmp_path / "rank_0.json"

    def written() -> tuple[float, dict]:
        content = json.loads(file.read_text())
        return content["updated_s"], content["counts"]

    pass_time(loop, 0.5)
    assert written() == (0.0, {})
    for _ in range(5):
        process.submit(1)
    assert written() == (0.0, {})  # no decision writes
    pass_time(loop, 1.0)
    assert written() == (1.0, {"1": [5, 5]})
    pass_time(loop, 8.0)
    assert written() == (1.0, {"1": [5, 5]})
    pass_time(loop, 1.0)
    assert written() == (10.0, {"1": [5, 5]})


def test_a_file_server_that_hangs_keeps_nobody_waiting_and_peers_are_forgotten(loop, tmp_path):
    hangs = loop.create_future()
    calls = []

    async def aside(work) -> Reading:
        calls.append(loop.time())
        if len(calls) == 2:
            await hangs
        return work()

    peer = Process(loop, tmp_path, 1)
    peer.submit(0)
    pass_time(loop, 0.1)
    process = Process(loop, tmp_path, 0, aside)
    pass_time(loop, 75.0)
    assert process.heard[0][1:] == (told([0], (1,), (1,)),)
    assert process.heard[-1][1:] == (told(),)
    assert len(process.heard) == 2
    (line,) = process.said
    assert "does not answer" in line
    hangs.set_result(None)
    pass_time(loop, 1.0)
    assert process.heard[-1][1:] == (told([0], (1,), (1,)),)


def test_a_close_during_a_writing_that_hangs_does_not_hang(loop, tmp_path, monkeypatch):
    monkeypatch.setattr("executor.monitoring.shared_load._CLOSE_S", 0.001)
    process = Process(loop, tmp_path, 0)
    pass_time(loop, 0.1)
    held = threading.Lock()
    process.files._lock = held
    held.acquire()
    process.files.close()
    held.release()
    assert process.files.exchange({}, read=True).peers is None


@pytest.mark.parametrize("config", [CmlfqConfig, CmlfqCostConfig])
@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"cmlfq_shared_load_ttl_s": 19.0}, r"ttl_s must be at least two heartbeats \(20\), not 19"),
        ({"cmlfq_shared_load_ttl_s": float("nan")}, "ttl_s must be at least two heartbeats"),
        ({"cmlfq_shared_load_heartbeat_s": 0.5}, "heartbeat_s must be at least 1, not 0.5"),
    ],
)
def test_times_that_would_forget_a_living_router_are_refused(config, settings, why):
    with pytest.raises(ValueError, match=why):
        config(**settings)


BUCKETS = "[{name: short, tp: [1], max_tokens: 10}, {name: long, tp: [1], max_tokens: 90}]"
CMLFQ = (
    "workload.environment={kind: 'tests.support.talk:Talk', num_turns: 3, tools: [ok, bad]}",
    f"heterogeneous_rollout.scheduling={{scheduler_type: cmlfq, cmlfq_buckets: {BUCKETS}}}",
)
SHARED = "heterogeneous_rollout.scheduling.cmlfq_shared_load_dir="


def test_a_directory_above_the_run_is_refused_by_the_plan(tmp_path):
    with pytest.raises(UserError, match=r"cmlfq_shared_load_dir: \.\./x leads out"):
        run_fake(tmp_path, *CMLFQ, f"{SHARED}../x")


def test_a_short_time_to_live_is_refused_in_one_line(tmp_path):
    short = "heterogeneous_rollout.scheduling.cmlfq_shared_load_ttl_s=15"
    with pytest.raises(UserError, match="two heartbeats") as caught:
        make_plan(resolve_for_executor(document(tmp_path, *CMLFQ, f"{SHARED}loads", short)))
    assert "\n" not in str(caught.value)


def test_a_run_hears_of_another_router_and_replays_without_it(tmp_path):
    shared = tmp_path / "shared"
    shared.mkdir()
    peer = {"version": 1, "writer": "peer", "rank": 7, "beat": 1, "counts": {"0": [40, 40]}}
    (shared / "rank_7.json").write_text(json.dumps(peer))
    run = run_fake(tmp_path, *CMLFQ, f"{SHARED}{shared}")
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    steps = list(Run.open(run.outcome.attempt).steps())
    heard = [step.event for step in steps if isinstance(step.event, ev.PeerLoadsSampled)]
    assert heard == [told([0], (40,), (40,))]
    assert replay(run.outcome.attempt).difference == ""
    assert [path.name for path in shared.iterdir()] == ["rank_7.json"]


def test_by_default_files_lie_with_the_logs_of_the_run_and_go_with_it(tmp_path):
    run = run_fake(tmp_path, *CMLFQ, f"{SHARED}loads")
    assert run.outcome.reason is EndReason.STEPS_DONE
    assert list((run.root / "logs" / "loads").iterdir()) == []
    assert not (run_fake(tmp_path, *CMLFQ, out="other").root / "logs" / "loads").exists()


def test_a_run_whose_rank_is_taken_is_refused_before_anything_starts(tmp_path):
    shared = tmp_path / "shared"
    shared.mkdir()
    lock = take_lock(shared / "rank_2.lock")
    with pytest.raises(UserError, match="rank 2"):
        run_fake(tmp_path, *CMLFQ, f"{SHARED}{shared}", "executor.rank=2")
    lock.let_go()
