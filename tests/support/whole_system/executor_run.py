"""Runs a job on the real supervisor and driver, injects its faults, and resumes it until it is done."""

import argparse
import asyncio
import contextlib
import functools
import math
import shutil
import signal
import sys

from executor.backend.planner import RealPlanner
from executor.cli.loading import load
from executor.cli.resuming import check_folder
from executor.runtime import attempt
from executor.runtime.lifecycle import RealBackend
from executor.runtime.supervisor import Supervisor
from executor.startup.plan import make_plan
from executor.storage.run_folder import RunFolder
from executor.storage.run_state import Exit, RunState, request_stop
from executor.tasks.prompts.chat import ChatTokens
from libra.core.actions import SleepReplica
from libra.core.errors import RunFinished, UserError
from libra.results.attempts import last_attempt
from sim.results.run import RunResult
from tests.support.fake_run import host_of
from tests.support.whole_system import environment, speeds, tokens  # noqa: F401  (for a job's task.py)
from tests.support.whole_system.books import Books
from tests.support.whole_system.cluster import Cluster
from tests.support.whole_system.loop import JumpingLoop
from tests.support.whole_system.properties.saving import check_nothing_lost
from tests.support.whole_system.scene import CURRENT
from tests.support.whole_system.trainer import Trainer

_MAX_QUIET_S = 2_500
_MAX_TICKS = 20_000
_MAX_COMMANDS = 10


class StuckError(Exception):
    """The run cannot be completed."""


class ExecutorRun:
    """The commands that a user gives for one job.

    Attributes:
        root: The run's folder.
        endings: How each command ended; None if it was killed.
        plans: The plan of each command.
        time_limit_s: The length of each command's allocation.
        timed_faults: The faults of the next command that strike at a time, as `(seconds, fault)`.
    """

    def __init__(self, scene, file):
        self.time_limit_s, self.timed_faults = math.inf, []
        self.root, self.endings, self.plans = file.parent / "run", [], []
        self._scene, self._file = scene, file
        self._faults = sorted(scene.job.faults)
        self._num_ticks, self._ticked_s = 0, 0.0
        self._is_stuck = False

    def complete(self):
        """Repeat the command until the run is done. Raises UserError if the job is refused, and StuckError."""
        scene = self._scene
        for _ in range(_MAX_COMMANDS):
            try:
                ending = self.command()
            except RunFinished:
                return
            except UserError as error:
                if not self.endings:
                    raise
                scene.require(False, "the resume is refused", error)
                raise StuckError from None
            if ending and ending.status is Exit.DONE:
                return
            if ending and (self._has_nothing_to_train(ending) or self._has_found_copies(ending)):
                raise StuckError
            if not ending and "data_changes" in scene.happened and not scene.job.is_playback:
                self._try_other_tasks()
            if ending and ending.status is Exit.FAILED and not scene.happened:
                scene.require(False, "the run fails without a fault", ending.why)
                raise StuckError
        scene.require(False, "the run never ends", *(each.why if each else "killed" for each in self.endings))
        raise StuckError

    def _has_nothing_to_train(self, ending):
        """Return whether the run rightly stopped, because dynamic sampling left none of its few prompts."""
        job = self._scene.job
        may_run_out = job.get("workload.max_prompts") and job.get("policies.training.dynamic_sampling")
        return may_run_out and "no train step was made" in ending.why and "equal_rewards" in ending.why

    def _has_found_copies(self, ending):
        return self._scene.job.samples_copies and "began as copies" in ending.why

    def _try_other_tasks(self):
        """A checkpoint knows its prompts by position, so a resume must reject other ones."""
        scene = self._scene
        if any(self.root.glob("checkpoints/step-*")):
            scene.has_other_tasks = True
            with contextlib.suppress(UserError):
                self._checked_plan()
                scene.require(False, "a resume accepts other tasks")
            scene.has_other_tasks = False

    def _checked_plan(self):
        CURRENT.set(self._scene)
        arguments = argparse.Namespace(experiment=self._file, sets=[], launcher=None, out=self.root)
        plan = make_plan(load(arguments), self.root)
        check_folder(plan, self.root, fresh=False)
        return plan

    def command(self):
        """Do what `executor run` does, without the checks of the machine. Return its `Ending`, or None if killed."""
        scene, plan = self._scene, self._checked_plan()
        self.plans.append(plan)
        self._cluster, self._loop, self._ticked_s = Cluster(scene), JumpingLoop(), 0.0
        num_faults = len(scene.happened)
        with contextlib.closing(self._loop):
            self.endings.append(self._until_ended(plan))
        check_nothing_lost(scene, self.root, self.endings[-1], scene.happened[num_faults:])
        if self._is_stuck:
            raise StuckError
        if (copy := self.root.with_name("killed")).exists():
            self.root.rename(self.root.with_name(f"unwound-{len(self.endings)}"))
            copy.rename(self.root)
        return self.endings[-1]

    def _until_ended(self, plan):
        scene, loop = self._scene, self._loop
        self._main = loop.create_task(self._supervise(plan))
        loop.call_soon(self._watch)
        while self.timed_faults:
            at_s, fault = self.timed_faults.pop()
            loop.call_later(at_s, self._inject, fault)
        scene.on_tick, _Renames.watcher = self._tick, self._on_rename
        _Renames.install()
        try:
            ending = loop.run_until_complete(self._main)
            scene.require(not self._cluster.alive, "an engine outlives the run")
            scene.require(not scene.open_episodes, "an episode is never closed")
            return None if scene.is_killed else ending
        except BaseException:
            if not scene.is_killed:
                raise
            return None
        finally:
            scene.on_tick, _Renames.watcher, scene.is_killed = lambda: None, None, True
            while tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks, timeout=100))
            scene.is_killed = False
            scene.open_episodes.clear()

    async def _supervise(self, plan):
        resolved, say = plan.resolved, functools.partial(print, file=sys.stderr)
        supervisor = Supervisor(
            self.root,
            say,
            began_at=0,
            num_gpus=4,
            max_restarts=2,
            time_left_s=lambda: self.time_limit_s - self._loop.time(),
        )
        self.root.mkdir(exist_ok=True)
        folder = RunFolder.open(self.root, resolved.tree(), resolved.policy_hashes(), fresh=False)
        with contextlib.closing(folder):
            state = RunState.read(self.root)
            state.begin(self.root, "starting", "", resolved.experiment.total_steps, "")
            return await supervisor.run(
                functools.partial(self._attempt, plan, folder, say), self._cluster, state
            )

    async def _attempt(self, plan, folder, say, on_backend):
        scene, cluster, books = self._scene, self._cluster, Books()
        scene.attempts.append(books)

        def on_started(backend):
            books.zero_s = self._loop.time()
            on_backend(backend)

        outcome = await attempt.execute(
            plan, folder, cluster, host_of(plan), say, on_started, _parts(cluster)
        )
        books.record = None if scene.is_killed else outcome.attempt
        return outcome

    # -- faults ---------------------------------------------------------------------------------------------

    def _tick(self):
        if self._scene.is_killed:
            return
        self._num_ticks, self._ticked_s = self._num_ticks + 1, self._loop.time()
        if self._num_ticks > _MAX_TICKS:
            self._give_up("the run is busy for ever")
        while self._faults and self._faults[0][0] <= self._num_ticks and not self._scene.is_killed:
            self._inject(self._faults.pop(0)[1])

    def _on_rename(self, target):
        """A file's replacement is a moment to be killed at. The heartbeat would hide a run that hangs."""
        if self._cluster.engines and target.startswith(str(self.root)) and not target.endswith("status.json"):
            self._tick()

    def _watch(self):
        if self._loop.time() - self._ticked_s > _MAX_QUIET_S:
            self._give_up("the run hangs")
        self._loop.call_later(_MAX_QUIET_S / 5, self._watch)

    def _give_up(self, why):
        self._scene.require(False, why, RunState.read(self.root).waiting_for)
        self._is_stuck = self._scene.is_killed = True
        self._main.cancel()

    def _inject(self, fault):
        """fault: a name from `faults.py`. `NAME@N` gives an engine's fault to replica N."""
        scene, (fault, _, replica_id) = self._scene, fault.partition("@")
        scene.happened.append(fault)
        match fault:
            case "kill" | "data_changes":  # A copy of the folder is just what SIGKILL would leave.
                scene.happened.append("kill")
                scene.is_killed = True
                shutil.copytree(
                    self.root, self.root.with_name("killed"), ignore=shutil.ignore_patterns("*.deleted")
                )
                self._main.cancel()
            case "stop":
                request_stop(self.root, save=True)
            case "interrupt" | "time_limit":
                self._loop.send_signal(signal.SIGINT if fault == "interrupt" else signal.SIGUSR1)
            case "interrupt_twice":
                self._loop.send_signal(signal.SIGINT)
                self._loop.send_signal(signal.SIGINT)
            case "preemption":
                self._cluster.preempted.set()
                for engine in self._cluster.alive:
                    self._strike(engine, "dies")
            case "outage":
                scene.begin_outage(self._loop.time())
            case "report":
                self._loop.call_soon(self._read_result)
            case "no_signal":
                scene.arm(fault)
                scene.arm(fault)
            case (
                "trainer_dies"
                | "publish_fails"
                | "launch_fails"
                | "gap_jumps"
                | "gain_lost"
                | "adapter_ignored"
            ):
                scene.arm(fault)
            case _:
                engines = [each for each in self._cluster.alive if replica_id in ("", str(each.replica_id))]
                if engines:
                    self._strike(scene.rng.choice(engines), fault)

    def _strike(self, engine, fault):
        self._scene.books.engine_faults.append(fault)
        if fault == "dies":
            engine.kill()
        elif not engine.fault:
            engine.fault = fault

    def _read_result(self):
        with self._scene.must_not_raise("reading a running job's result"):
            try:
                str(RunResult(last_attempt(self.root)))
            except UserError as error:
                self._scene.require(
                    "no step has finished" in str(error), "a running job has no result", error
                )


def _parts(cluster):
    """Return the mocks that `execute` builds the run on."""

    @contextlib.asynccontextmanager
    async def trainer(plan, folder, launcher):
        checkpoint = folder.checkpoint and folder.checkpoint / "trainer"
        cluster.trainer = Trainer(cluster, plan.resolved.experiment, checkpoint)
        yield cluster.trainer

    async def solve_in_process(solve, action):
        await asyncio.sleep(speeds.SOLVE_S)
        return solve(action)

    class World(RealBackend):
        def __init__(self, plan, folder, launcher, trainer, weights, checkpoints, session, *others):
            super().__init__(plan, folder, launcher, trainer, weights, checkpoints, cluster.session, *others)

        def _planner(self, spawn):
            return RealPlanner(self._plan.solve, self.clock, self.driver.emit, spawn, solve_in_process)

        def _on_step(self, step):
            """The simulator ends the turns of a replica that can sleep at once, so its mock must know of that."""
            super()._on_step(step)
            sleepers = {each.replica_id for each in step.actions if isinstance(each, SleepReplica)}
            for engine in cluster.alive if sleepers else ():
                if engine.replica_id in sleepers and not self.engines.is_held(engine.replica_id):
                    engine.scheduler.is_going_to_sleep = True

        def _joiner_launcher(self, launcher):
            return cluster.trainer.start

    return attempt.Parts(trainer, lambda path: ChatTokens(tokens.Tokenizer(), (tokens.STOP,)), World)


class _Renames:
    """Reports each rename to `watcher`. An audit hook cannot be removed, so a process gets only one."""

    watcher = None

    @staticmethod
    @functools.cache
    def install():
        def hook(event, arguments):
            if event == "os.rename" and _Renames.watcher:
                _Renames.watcher(str(arguments[1]))

        sys.addaudithook(hook)
