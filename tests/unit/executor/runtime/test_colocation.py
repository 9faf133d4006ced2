"""Colocated runs on stand-in engines: the protocol, its fallbacks, and faults."""

import asyncio
import json
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

import pytest

from executor.startup.checks.memory import check_host_memory, host_parts_gib, trainer_fit
from executor.startup.launching import vllm_launcher
from executor.startup.plan import lay_out
from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.cost.training.layout import TrainLayout
from libra.job.runnable.vllm import Installed
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import OWN_COSTS, FakeTrainer, plan_of, run_fake
from tests.support.fake_server import FakeConfig

COLOCATED = (
    "colocate=true",
    "executor.weight_sync.mode=direct",
    "max_head_offpolicyness=0",
    "executor.debug=true",
)
LOCAL = ("colocate=true", "executor.launcher=local", "executor.engines.endpoints=[]")
A800 = ("hardware_config=A800", OWN_COSTS)
CYCLE = [
    "/sleep",
    "/wake_up?tags=weights",
    "/update_weight_version",
    "/collective_rpc",
    "/collective_rpc",
    "/wake_up?tags=kv_cache",
]


@dataclass
class SharingTrainer(FakeTrainer):
    """breaks: `trainer` has no room for a bucket, `engine` cannot map it. asleep: engines at each step."""

    breaks: str = ""
    servers: list = field(default_factory=list)
    asleep: list = field(default_factory=list)
    held: set = field(default_factory=set)

    async def step(self, batch, version):
        self.asleep.append([len(server.discarded) == 2 for server in self.servers])
        return await super().step(batch, version)

    async def open_handover(self, version, ranks, bucket_bytes):
        assert version == self.version
        self.calls.append(f"share {version}")
        self.held = set(ranks)
        handle = {"trainer": {"error": "no room"}, "engine": {}, "": {"version": version}}[self.breaks]
        return {"weights": [], "handles": [handle] * 2}

    async def hand_over(self, ranks, timeout_s):
        self.held = set()
        return ["", ""]


def colocated_run(folder, *sets, breaks="", **options):
    trainer = SharingTrainer(breaks=breaks)
    return run_fake(folder, *COLOCATED, *sets, trainer=trainer, on_servers=trainer.servers.extend, **options)


def check_finished(run, steps=3):
    assert (run.outcome.error, run.outcome.reason) == (None, EndReason.STEPS_DONE)
    assert len(set(run.prompts)) == 2 * steps
    assert replay(run.outcome.attempt).difference == ""


def test_engines_sleep_through_every_step_and_wake_without_the_disk(tmp_path):
    run = colocated_run(tmp_path)
    check_finished(run)
    assert run.trainer.asleep == [[True, True]] * 3
    for server in run.servers:
        assert server.calls[server.calls.index("/sleep") :] == [*CYCLE, *CYCLE, "/sleep"]
    assert run.trainer.calls[:5] == ["step 1", "share 1", "step 2", "share 2", "step 3"]
    assert not run.trainer.held
    assert not list(run.root.glob("weights/v*"))
    assert [step["staleness_mean"] for step in run.steps] == [0, 0, 0]


def test_engines_that_only_pause_keep_their_memory_and_get_each_version(tmp_path):
    run = colocated_run(tmp_path, "colocated_engines=pause")
    check_finished(run)
    cycle = ["/pause", "/update_weight_version", "/collective_rpc", "/collective_rpc", "/resume"]
    for server in run.servers:
        assert server.calls[-11:] == [*cycle, *cycle, "/pause"]
    assert run.trainer.asleep == [[False, False]] * 3
    assert [step["staleness_mean"] for step in run.steps] == [0, 0, 0]


@pytest.mark.parametrize("breaks", ["trainer", "engine"])
def test_weights_go_through_the_disk_when_they_cannot_be_shared(tmp_path, breaks):
    run = colocated_run(tmp_path, "executor.evaluation.enabled=true", breaks=breaks)
    check_finished(run)
    assert [server.engine.weights for server in run.servers] == [3, 3]
    assert run.trainer.calls[:5] == ["step 1", "share 1", "publish 1 disk", "step 2", "publish 2 disk"]
    assert sum("go through the disk" in line for line in run.said) == 1
    assert not run.trainer.held


def test_every_version_is_evaluated_across_a_resume(tmp_path):
    every_step = "executor.evaluation.interval_steps=1"
    colocated_run(tmp_path, every_step, "total_steps=2")

    def start_late(servers):
        trainer.servers.extend(servers)
        servers[1].faults.slow = {"/v1/models": 0.3}

    trainer = SharingTrainer()
    run = run_fake(tmp_path, *COLOCATED, every_step, "total_steps=4", trainer=trainer, on_servers=start_late)
    check_finished(run, 4)
    assert trainer.calls[:2] == ["share 2", "step 3"]  # One handover serves both engines.
    assert not list(run.root.glob("weights/v*"))
    rows = map(json.loads, (run.root / "eval.jsonl").read_text().splitlines())
    assert [row["version"] for row in rows] == [0, 1, 2, 3, 4]


def test_turns_in_flight_resume_after_the_step(tmp_path):
    slow = FakeConfig(max_model_len=64, vocab_size=128, tokens_per_s=20.0, max_num_seqs=1)
    run = colocated_run(tmp_path, "max_head_offpolicyness=4", "max_concurrent_rollouts=40", fake=slow)
    check_finished(run)
    record = Run.open(run.outcome.attempt)
    failed = record.events[record.events["type"] == "TurnFailed"]
    assert set(failed["kind"]) == {"aborted"}
    places = record.trajectories.set_index("trajectory_id")["place"]
    assert "trained" in set(places[failed["trajectory_id"]])
    assert "dropped" not in set(places)


def test_an_engine_that_cannot_sleep_is_taken_down_and_the_other_goes_on(tmp_path):
    def spoil(run):
        run.servers[1].faults.failing = {"/sleep"}

    run = colocated_run(tmp_path, "policies.recovery.max_restarts=0", on_driver=spoil)
    check_finished(run)
    types = list(Run.open(run.outcome.attempt).events["type"])
    assert types.index("ReplicaLost") < types.index("TrainStepFinished")


def test_a_failed_wake_up_is_a_failed_sync(tmp_path):
    def spoil(run):
        run.servers[0].faults.failing = {"/wake_up"}

    run = colocated_run(tmp_path, on_driver=spoil)
    assert "weight sync failed" in str(run.outcome.error)
    assert "stage wake-up of the weights" in str(run.outcome.error)


def test_engines_lost_in_their_sleep_restart_after_the_step(tmp_path):
    def kill_during_step_1(run):
        step = run.trainer.step

        async def killing(batch, version):
            if version == 1:
                for replica_id, server in enumerate(run.servers):
                    run.backend.engines.lose(replica_id)
                    server.discarded = set()  # a new process at the same address
                await asyncio.sleep(0.05)
            return await step(batch, version)

        run.trainer.step = killing

    run = colocated_run(tmp_path, "policies.recovery.restart_delay_s=0", on_driver=kill_during_step_1)
    check_finished(run)
    assert run.trainer.calls[:2] == ["step 1", "share 1"]
    assert not list(run.root.glob("weights/v*"))
    assert not run.trainer.held


def test_a_host_that_cannot_hold_the_offloaded_state_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda python: Installed("vllm", "0.26.0"))
    plan = plan_of(tmp_path, *LOCAL, *A800, "trainer.optimizer.optimizer_cpu_offload=true")
    parts = host_parts_gib(plan, 0)
    assert plan.memory.optimizer_gib == 0
    assert parts["offloaded state"] == 2 * plan.memory.offloaded_gib > 0
    check_host_memory(plan, 0, "node0", sum(parts.values()))
    with pytest.raises(UserError, match=r"node0 has .* and the run needs about"):
        check_host_memory(plan, 0, "node0", sum(parts.values()) - plan.memory.offloaded_gib)


def test_each_worker_gets_the_rank_on_its_gpu():
    layout = lay_out(ClusterConfig(2, 4), TrainLayout(tp=2, dp=4), [1, 4, 2, 1], on_gpus=True, colocate=True)
    ranks = [(node, gpu) for node, count in layout.ranks.items() for gpu in range(count)]
    assert len(ranks) == 8
    for replica in layout.replicas:
        found = [ranks[rank] for rank in layout.colocated_ranks[replica.replica_id]]
        assert found == [(replica.node_id, gpu) for gpu in replica.gpus]


def test_engines_leave_room_for_the_idle_trainer_and_sync_in_memory_by_default(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda python: Installed("vllm", "0.26.0"))
    plan = plan_of(tmp_path, *LOCAL, *A800, "colocated_engines=sleep")
    assert plan.config.weight_sync.mode == "direct"
    assert plan.engine_memory_share == pytest.approx(0.9 * (1 - 3 / 79.25), abs=1e-3)
    assert plan_of(tmp_path, *LOCAL, "executor.weight_sync.mode=disk").config.weight_sync.mode == "disk"


def test_an_engine_that_pauses_is_started_with_its_cache_and_its_own_share(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda python: Installed("vllm", "0.26.0"))
    dedicated = (*A800, "train_gpus=1", "trainer.train_tp_size=1", "trainer.train_dp_size=1")
    plan = plan_of(tmp_path, *LOCAL, *dedicated)
    launcher = vllm_launcher(plan, plan.installed, None, tmp_path)
    shared, alone = (" ".join(launcher.command(each, "model", "host", 1).argv) for each in plan.replicas)
    # The tiny model's engine is all workspace, which is 4.05 of the GPU's 79.25 GiB.
    assert (
        f"--gpu-memory-utilization 0.0511 --kv-cache-memory-bytes {plan.memory_plan.cache_bytes} " in shared
    )
    assert "--gpu-memory-utilization 0.9 " in alone
    assert "--kv-cache-memory-bytes" not in alone


def test_the_trainer_empties_its_cache_before_an_engine_restarts_on_its_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda python: Installed("vllm", "0.26.0"))
    dedicated = (*A800, "train_gpus=1", "trainer.train_tp_size=1", "trainer.train_dp_size=1")
    plan, calls = plan_of(tmp_path, *LOCAL, *dedicated), mock.AsyncMock(address="host")
    calls.take_port.return_value = 1
    launcher = vllm_launcher(plan, plan.installed, SimpleNamespace(node=lambda _: calls), tmp_path)
    launcher.free_memory_first(calls.empty_cache)
    for replica in plan.replicas:
        asyncio.run(launcher.launch(replica, "model"))
    assert [call[0] for call in calls.mock_calls] == ["empty_cache", *["take_port", "start"] * 2]


def test_a_trainer_that_fits_only_without_the_sleeping_engine_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda python: Installed("vllm", "0.26.0"))
    for kept_gib, word in ((2, "ok"), (3.5, "warning")):
        plan = plan_of(tmp_path, *LOCAL, *A800, f"executor.engines.sleeping_gib={kept_gib}")
        verdict = trainer_fit(plan, plan.memory.total_gib + 3)
        assert verdict.word == word
        assert verdict.found.endswith(f"a sleeping engine keeps {kept_gib}")
    with pytest.raises(UserError, match=r"a sleeping engine keeps 3\.5"):
        trainer_fit(plan, plan.memory.total_gib + 2)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("train_gpus=3", "set train_gpus: 2"),
        ("cluster.gpus_per_node=1", "2 colocated GPUs exceed its 1"),
        ("sync_interval=2", "sync_interval: 2"),
        ("rollout_weight_reload_strategy=serial", "wake together"),
        ("heterogeneous_rollout.engine.keep_prefix_cache_on_load=true", "discard their cache"),
        ("global_resource_planner.enabled=true", "no split of the GPUs"),
        ("executor.weight_sync={mode: none, required: false}", "set direct or disk"),
        ("hardware_config=H200", "executor.launcher: static"),
    ],
)
def test_settings_that_colocation_would_ignore_are_refused(tmp_path, setting, message):
    with pytest.raises(UserError, match=message):
        plan_of(tmp_path, "colocate=true", OWN_COSTS, setting)
