"""Cluster swaps on real vLLM and Megatron, from the command line. Every load of weights is verified by log-probs."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import defaultdict

import psutil
import pytest

from executor.sharing.swap.restart import LaunchedTrainer, Ranks
from executor.storage.plan_file import PlanFile
from executor.storage.run_state import RunState, request_stop
from executor.trainer.processes import TrainerProcesses
from libra.core import actions as act
from libra.core import events as ev
from libra.record.reader import Run
from tests.real.slurm.test_manual import assert_swapped, model_with_uneven_answers
from tests.real.test_run import Command, assert_replays, attempts_of, model, steps_of
from tests.support import manual
from tests.support.fake_run import this_machine
from tests.support.plain_grpo import batch_of, config_of
from tests.support.slurm import until
from tests.support.swapping import actions_of, events_of

__all__ = ["model"]
pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

PLANNER = "global_resource_planner"
PACED = (
    "workload.environment={kind: 'tests.support.swapping:PacedCipher', num_keys: 8}",
    "batch_size=16",
    "max_concurrent_rollouts=16",
    "executor.trainer.grpo.max_empty_batches=1000",
    "heterogeneous_rollout.instances=[{tp: 1}]",
    f"{PLANNER}.min_history_size=4",
    f"{PLANNER}.plan_interval=1",
    "policies.recovery.restart_delay_s=0",
)


def forced(train_gpus, rollout_tp):
    keys = {
        "force_runtime_reconfigure": "true",
        "force_train_gpus": train_gpus,
        "force_rollout_tp_list": rollout_tp,
    }
    return (*PACED, *(f"{PLANNER}.{key}={value}" for key, value in keys.items()))


class Swap(Command):
    def __init__(self, model, out, *sets):
        super().__init__("executor_swap_cpu.yaml", model, out, "total_steps=100000", *sets)

    def changes(self):
        return [entry for entry in PlanFile.read(self.out).entries if entry.kind != "declined"]

    def kinds(self):
        return [entry.kind for entry in self.changes()]

    def running(self, module):
        """The processes of a module, without their guards."""
        found = []
        for process in psutil.Process(self.process.pid).children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if module in " ".join(process.cmdline()[:4]):
                    found.append(process)
        return found

    def next_process(self, module):
        """The next one that starts."""
        known = self.running(module)
        until(lambda: set(self.running(module)) - set(known), 600.0, self.text)
        return next(each for each in self.running(module) if each not in known)

    def until_stuck_on_trainer(self):
        """Return when three heartbeats have shown the same wait for the trainer."""
        heartbeats = defaultdict(set)

        def is_stuck():
            state = RunState.read(self.out)
            for wait in state.waiting_for:
                if wait.startswith(("train step", "the checkpoint", "the publication")):
                    heartbeats[wait].add(state.heartbeat_at)
            return any(len(times) >= 3 for times in heartbeats.values())

        self.until(is_stuck)

    def finish(self, num_applied=1):
        """Stop it three steps after that many plans were applied. Nothing was lost or trained twice."""
        self.until(lambda: self.kinds().count("applied") >= num_applied, 1500.0)
        self.until_step(len(steps_of(self.out)) + 3)
        request_stop(self.out, save=True)
        assert self.end() == 130, self.text()
        self.assert_gone()
        rows = steps_of(self.out)
        assert [row["version"] for row in rows] == list(range(1, len(rows) + 1))
        prompts = [prompt for row in rows for prompt in row["prompts"]]
        assert len(prompts) == len(set(prompts))
        for attempt in attempts_of(self.out):
            assert not actions_of(attempt, act.DropTrajectory)
            assert_replays(attempt)
        print("", *(f"{entry.kind}: {entry}" for entry in self.changes()), sep="\n")
        return attempts_of(self.out)[-1]


@pytest.fixture
def start(model, tmp_path):
    started = []

    def command(*sets):
        started.append(Swap(model, tmp_path / "run", *sets))
        return started[-1]

    yield command
    for each in started:
        each.process.kill()
        each.process.wait()


def num_ranks(out):
    return json.loads((out / "logs" / "trainer_spec.json").read_text())["config"]["train_dp_size"]


def test_the_planner_moves_a_gpu_to_the_trainer_by_its_own_decision(start):
    run = start()
    attempt = run.finish()
    assert run.kinds() == ["applied"]
    assert (num_ranks(run.out), PlanFile.read(run.out).in_force.rollout_tp) == (2, (1,))
    (resized,) = events_of(attempt, ev.TrainerResized)
    assert not actions_of(attempt, act.StartReplica)  # so the engine that stayed has joined the new ranks
    assert [load for load in events_of(attempt, ev.WeightsLoaded) if load.started_s > resized.finished_s]
    assert run.changes()[0].pause_s == resized.finished_s - resized.started_s


@pytest.mark.fresh_starts
def test_a_rank_killed_in_mid_swap_and_a_new_trainer_that_fails_to_start_both_leave_the_old_plan(start):
    run = start(*forced(2, [1]), "executor.weight_sync.mode=disk", "executor.checkpoint.interval_steps=1")
    solver = run.next_process("executor.backend.planner")
    (rank,) = run.running("executor.trainer.worker")
    # The change cannot get past a rank that owes an answer, but it simply replaces an idle one.
    solver.suspend()
    rank.suspend()
    run.until_stuck_on_trainer()
    solver.resume()
    run.until(lambda: "under way" in run.kinds())
    rank.kill()
    run.next_process("executor.trainer.worker")  # of the second attempt
    assert num_ranks(run.out) == 1
    run.next_process("executor.trainer.worker").kill()
    run.finish()
    assert run.kinds() == ["interrupted", "rolled back", "applied"]
    assert "did not start as DP 2" in run.changes()[1].why
    assert (len(attempts_of(run.out)), num_ranks(run.out)) == (2, 2)


def test_an_engine_killed_in_mid_swap_restores_the_plan_and_a_killed_run_resumes_under_the_new_one(start):
    """With a sync after every second step, a restart may have to rescue the published version."""
    sets = (*forced(1, [1, 1]), "train_gpus=2", "sync_interval=2", "max_head_offpolicyness=2")
    sets += (f"{PLANNER}.warmup_steps=2", f"{PLANNER}.plan_interval=1")
    run = start(*sets)
    run.until_step(1)
    run.next_process("executor.engines.cpu_server").kill()
    run.until(lambda: "rolled back" in run.kinds())
    assert num_ranks(run.out) == 2
    run.until(lambda: "applied" in run.kinds())
    run.until_step(len(steps_of(run.out)) + 2)
    run.process.send_signal(signal.SIGKILL)
    run.end()
    run.assert_gone()
    run = start(*sets)
    run.until(lambda: "going on under the plan in force: 1 train" in run.text())
    attempt = run.finish()
    assert Run.open(attempt).plans.iloc[0][["train_gpus", "rollout_tp"]].tolist() == [1, "1:1"]
    assert not actions_of(attempt)


def test_each_strategy_replaces_a_real_engine(start):
    strategies = ["diff", "prewarm", "blue_green", "cluster_swap", "restart_all"]
    run = start(
        *PACED,
        "cluster.gpus_per_node=4",
        f"{PLANNER}.allowed_rollout_tp=[1, 2]",
        f"{PLANNER}.runtime_cluster_swap_enabled=false",
        f"policies.planning={{kind: 'tests.support.swapping:EachStrategy', strategies: {strategies}}}",
    )
    attempt = run.finish(len(strategies))
    orders = {}
    for action in actions_of(attempt):
        orders.setdefault(action.reason, []).append(type(action).__name__.removesuffix("Replica"))
    beside, in_turn = ["Start", "Drain", "Stop"], ["Drain", "Stop", "Start"]
    assert list(orders.values()) == [beside, beside, beside, in_turn, in_turn]
    assert list(Run.open(attempt).replicas.tp) == [1, 2, 1, 2, 1, 2]


def test_the_swap_job_of_the_manual_runs_on_this_machine(tmp_path):
    model, out = model_with_uneven_answers(tmp_path / "model", 0), tmp_path / "run"
    argv = [
        sys.executable,
        "-m",
        "executor",
        "run",
        manual.R2E_SWAP.config,
        "--launcher",
        "local",
        "--out",
        out,
    ]
    argv += ["--set", "executor.overlong={penalty: 1, buffer_fraction: 1}"]
    variables = os.environ | manual.R2E_SWAP.variables(model, tmp_path)
    done = subprocess.run(argv, cwd=manual.ROOT, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert_swapped(out)
    assert_replays(attempts_of(out)[0])


def test_a_trainer_writes_the_published_version_after_training_has_moved_on(model, tmp_path):
    """What a restart needs under direct sync with `sync_interval` above 1."""

    async def start(ranks):
        return await TrainerProcesses.start(ranks.config, model, tmp_path, ranks.nodes)

    async def test():
        trainer = LaunchedTrainer(start, 60.0, "")
        await trainer.launch(Ranks(config_of(), {this_machine(): 1}, {}, 0, None))
        try:
            await trainer.wait_ready()
            await trainer.step(batch_of(1), 1)
            await trainer.publish(1, "direct")
            await trainer.publish(1, "disk", tmp_path / "published")
            await trainer.step(batch_of(2), 2)
            await trainer.publish(2, "disk", tmp_path / "published")
            await trainer.write_kept(1, tmp_path / "rescued")
        finally:
            await trainer.shut_down()

    asyncio.run(test())
    rescued, first, second = (
        (tmp_path / name / "model.safetensors").read_bytes()
        for name in ("rescued/v000001", "published/v000001", "published/v000002")
    )
    assert rescued == first != second
