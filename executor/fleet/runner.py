"""The runner for a fleet: several RL pipelines that share a GPU pool and run in one process.

If a pipeline fails and the fleet's `strict` option is set, the others are cancelled and awaited, and the
original error is reported. Without `strict`, the others continue, and the failed pipeline restarts if it lost
an engine or its trainer.

When a pipeline ends, its GPUs go to the others. A signal or `executor stop` reaches every pipeline, as it
would a standalone run. The GPU pool's run record is written periodically and at the end.
"""

import asyncio
import contextlib
import json
import math
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from executor.fleet.folder import write_pool
from executor.fleet.nodes import PipelineLauncher
from executor.fleet.pipeline import PipelineRunner
from executor.fleet.plan import PIPELINES, FleetPlan, of_pipeline
from executor.fleet.pool import PoolDriver
from executor.runtime.attempt import Parts
from executor.runtime.lifecycle import Host
from executor.runtime.supervisor import Ending
from executor.startup.checks.memory import Verdict, host_parts_gib, slurm_node_gib
from executor.startup.checks.preflight import check_nodes, disk_needed_gib, free_disk_gib
from executor.startup.plan import RunPlan
from executor.storage.run_folder import RunFolder
from executor.storage.run_state import Exit, Phase, RunState, stop_requested
from executor.system import liveness
from libra.core.errors import UserError
from libra.core.ids import EndReason, NodeId
from libra.fleet import events as ev
from libra.record.fleet_runs.metrics import FleetRun

_MOVES_FILE: Final = "moves.json"
STORE_EVERY_S: Final = 60.0
_STORE_GROWTH: Final = 0.05
"""The GPU pool's record is rewritten every `STORE_EVERY_S`, or after this fraction of the elapsed time if
that is longer.
"""
_HEARTBEAT_S: Final = 1.0
_WORST_FIRST: Final = (Exit.FAILED, Exit.REFUSED, Exit.STOPPED, Exit.CUT_OFF, Exit.DONE)
_PHASE_AND_REASON: Final[dict[Exit, tuple[Phase, EndReason]]] = {
    Exit.DONE: ("done", EndReason.COMPLETED),
    Exit.STOPPED: ("stopped", EndReason.INTERRUPTED),
    Exit.CUT_OFF: ("stopped", EndReason.TIME_LIMIT),
}


@dataclass(frozen=True)
class FleetEnding:
    """The result of running a fleet of pipelines on a shared GPU pool.

    Attributes:
        first_error: The first error message, with the name of the failed pipeline if there is one, or "".
        record: The directory of the pool's run record.
    """

    status: Exit
    first_error: str
    pipelines: Mapping[str, Ending]
    run: FleetRun
    record: Path

    @property
    def wants_allocation(self) -> bool:
        """Whether a pipeline was cut off, such as by the time limit, and could resume in a new Slurm job.

        Always False if the user stopped the fleet.
        """
        return self.status is not Exit.STOPPED and any(
            each.wants_allocation for each in self.pipelines.values()
        )


@dataclass(frozen=True)
class Surroundings:
    """The callbacks and job details that the entry point passes to a `FleetRunner`.

    Attributes:
        num_gpus: The number of GPUs that the fleet is charged for.
        began_at: The Unix time at which charging began.
        parts: Replacement components, such as a test's mock trainer, by pipeline name.
    """

    say: Callable[[str], None]
    host_of: Callable[[RunPlan, RunFolder], Host]
    began_at: float = field(default_factory=time.time)
    num_gpus: int = 0
    job_id: str = ""
    log: str = ""
    time_left_s: Callable[[], float] = lambda: math.inf
    parts: Mapping[str, Parts] = field(default_factory=dict[str, Parts])


class FleetRunner:
    """Runs several RL pipelines concurrently on a shared GPU pool.

    Args:
        folder: The fleet's own run folder.
        folders: The run folders of the pipelines to run.
    """

    def __init__(
        self,
        plan: FleetPlan,
        folder: RunFolder,
        folders: Mapping[str, RunFolder],
        launchers: Mapping[str, PipelineLauncher],
        around: Surroundings,
    ) -> None:
        self._plan, self._folder, self._around = plan, folder, around
        self.pool = PoolDriver(plan.fleet, self._dispatch_command, self._abort_fleet)
        self.pipelines = {
            name: PipelineRunner(
                plan.pipelines[name],
                own,
                launchers[name],
                self.pool,
                around.say,
                self._abort_fleet,
                around.time_left_s,
            )
            for name, own in folders.items()
        }
        self.state = RunState.read(folder.root)
        self._charged_until = around.began_at
        self._error: Exception | None = None
        self._is_interrupted = self._is_stopped_by_user = False
        self._host = around.host_of(plan.first, folder)
        self._record, self._stored_s = folder.next_attempt(), 0.0

    async def run(self) -> FleetEnding:
        """Run until all pipelines have ended, re-raising any internal error after shutdown."""
        around, state = self._around, self.state
        state.begin(self._folder.root, "starting", around.job_id, self._plan.total_steps, around.log)
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._on_signal)
        loop.add_signal_handler(signal.SIGTERM, self._on_signal)
        loop.add_signal_handler(signal.SIGUSR1, self.save_and_stop, EndReason.TIME_LIMIT)
        beating = asyncio.create_task(self._heartbeat_loop())
        try:
            endings = await asyncio.gather(*map(self._run_pipeline, self.pipelines.values()))
        finally:
            beating.cancel()
        ending = self._end(dict(zip(self.pipelines, endings, strict=True)))
        if self._error is not None and not isinstance(self._error, UserError):
            raise self._error
        return ending

    async def _run_pipeline(self, runner: PipelineRunner) -> Ending:
        around = self._around
        host = partial(around.host_of, runner.plan, runner.folder)
        try:
            return await runner.run_pipeline(
                host, around.parts.get(runner.name, Parts()), around.job_id, around.log
            )
        except Exception as error:
            self._error = self._error or error
            return Ending(Exit.FAILED, f"{type(error).__name__}: {error}")

    def _on_signal(self) -> None:
        """Handle a stop signal: checkpoint and stop all pipelines, or stop at once if the user has already asked."""
        if self._is_stopped_by_user or self._is_interrupted:
            self.interrupt()
        else:
            self.save_and_stop(EndReason.INTERRUPTED)
            self._around.say("interrupt again to stop now, without checkpoints")

    def interrupt(self) -> None:
        """Stop all pipelines immediately. A second call skips the graceful shutdown."""
        self._is_interrupted = True
        for runner in self.pipelines.values():
            runner.interrupt()

    def save_and_stop(self, reason: EndReason) -> None:
        """Make each pipeline finish its current train step, save a checkpoint and stop."""
        self.state.phase = "saving"
        self._is_stopped_by_user |= reason is EndReason.INTERRUPTED
        for runner in self.pipelines.values():
            runner.save_and_stop(reason)

    def _dispatch_command(self, command: ev.Command) -> None:
        self.pipelines[command.pipeline_id].client.obey(command)

    def _abort_fleet(self, error: Exception) -> None:
        """Stop all pipelines because of a fatal error in the GPU pool."""
        self._error = self._error or error
        self._around.say(f"stopping all pipelines: {error}")
        if not self._is_interrupted:
            self.interrupt()

    async def _heartbeat_loop(self) -> None:
        lease_s, was_stalled = self.pool.config.lease_s, False
        while True:
            self._write_status()
            await asyncio.sleep(min(_HEARTBEAT_S, lease_s / 3 or _HEARTBEAT_S))
            liveness.still_working()
            self._store_if_due()
            for name, runner in self.pipelines.items() if lease_s else ():
                runner.client.tell(ev.Heartbeat(name))
            request = stop_requested(self._folder.root)
            if request == "save":
                self.save_and_stop(EndReason.INTERRUPTED)
            elif request == "now" and not self._is_interrupted:
                self.interrupt()
            is_stalled = self.pool.is_stalled()
            if is_stalled and was_stalled and not self._error:
                waiting, kind = ", ".join(self.pool.view.pipelines), self.pool.config.allocator["kind"]
                self._abort_fleet(
                    UserError(f"fleet.allocator: {kind} gives no GPU to {waiting}; choose another")
                )
            was_stalled = is_stalled

    def _first_error(self) -> str:
        """Return the error of the first pipeline to fail, ignoring those that have since restarted."""
        first = min((each.client for each in self.pipelines.values()), key=lambda client: client.failed_s)
        if first.failed_s < math.inf:
            return f"pipeline {first.name}: {first.reason}"
        return "" if self._error is None else str(self._error)

    def _write_status(self) -> None:
        state, runners = self.state, self.pipelines.values()
        if state.phase == "starting" and any(each.state.phase == "running" for each in runners):
            state.phase = "running"
        num_left = sum(each.plan.resolved.experiment.total_steps - each.state.step for each in runners)
        state.step, state.first_error = state.total_steps - num_left, self._first_error()
        now = state.heartbeat_at = time.time()
        state.gpu_hours += self._around.num_gpus * (now - self._charged_until) / 3600
        self._charged_until = now
        with contextlib.suppress(OSError):  # A failed status write must not stop the fleet.
            state.write(self._folder.root)
            write_pool(self._folder.root, list(self._plan.pipelines), self.pool.holders())

    def _end(self, endings: Mapping[str, Ending]) -> FleetEnding:
        statuses = [each.status for each in endings.values()]
        status = Exit.FAILED if self._error else min(statuses, key=_WORST_FIRST.index)
        phase, reason = _PHASE_AND_REASON.get(status, ("failed", EndReason.FAILED))
        self.state.phase, self.state.exit_status = phase, int(status)
        self.pool.close()
        self._write_status()
        error = self.state.first_error
        return FleetEnding(status, error, endings, self._store(reason, error), self._record)

    def _store_if_due(self) -> None:
        """Save the GPU pool's run record periodically, so that a running or killed fleet has results."""
        now_s = self.pool.clock.now_s()
        if now_s >= self._stored_s + max(STORE_EVERY_S, _STORE_GROWTH * self._stored_s):
            self._stored_s = now_s
            with contextlib.suppress(OSError, UserError):  # A failed write must not stop the fleet.
                self._store(
                    EndReason.INTERRUPTED, f"recorded after {now_s:,.0f} s, while the fleet still ran"
                )

    def _store(self, reason: EndReason, note: str) -> FleetRun:
        clients, fleet = {name: each.client for name, each in self.pipelines.items()}, self._plan.fleet
        run = self.pool.outcome(reason, clients, note)
        info = self._host.info(reason, (note,) if note else ())
        moves = sorted(
            (move for each in clients.values() for move in each.moves), key=lambda move: move.begin_s
        )
        self.pool.record.store(
            self._record,
            run,
            replace(info, config=fleet.tree(), seed=fleet.config.seed, policies={}),
            self._host.shape(),
            {_MOVES_FILE: json.dumps([asdict(move) for move in moves]).encode()},
            overwrite=True,
        )
        return run


def check_shared_disk(plan: FleetPlan, root: Path) -> Verdict:
    """Check that the disk can fit all pipelines' checkpoints and weights, or raise UserError."""
    free_gib = free_disk_gib(root)
    parts = {name: disk_needed_gib(own, root / PIPELINES / name) for name, own in plan.pipelines.items()}
    found = f"{free_gib:,.1f} GiB are free, and checkpoints and weights take about {_summed(parts)}"
    if sum(parts.values()) > free_gib:
        raise UserError(f"{root}: {found}; give another --out, or lower executor.checkpoint.keep")
    return Verdict("disk", "ok", found)


def check_hosts(plan: FleetPlan, available: Mapping[NodeId, tuple[str, float]]) -> Verdict:
    """Check that each node has enough host memory for its pipelines, or raise UserError.

    Args:
        available: Each node's name and memory in GiB.
    """
    needed = {node_id: _host_gib(plan, node_id) for node_id in available}
    for node_id, (name, available_gib) in available.items():
        if sum(needed[node_id].values()) > available_gib:
            raise UserError(
                f"{name} has {available_gib:.1f} GiB of host memory, and its pipelines need about "
                f"{_summed(needed[node_id])}; put fewer pipelines on it, or spread their trainers over more nodes"
            )
    fullest = max(needed.values(), key=lambda parts: sum(parts.values()))
    return Verdict("host memory", "ok", f"the fullest node needs about {_summed(fullest)}")


def check_hosts_before_allocation(plan: FleetPlan) -> Verdict:
    """Check before a Slurm job starts that its nodes will have enough host memory, or raise UserError.

    The check is skipped if the nodes' memory is unknown.
    """
    name, available_gib = slurm_node_gib(plan.first)
    if not available_gib:
        return Verdict("host memory", "skipped", "the nodes' memory is unknown here")
    return check_hosts(plan, dict.fromkeys(plan.used_nodes, (name, available_gib)))


async def check_pool(plan: FleetPlan, launchers: Mapping[str, PipelineLauncher], root: Path) -> list[Verdict]:
    """Check files, ports, GPUs and host memory on the allocated nodes, raising UserError on a problem."""
    verdicts: list[Verdict] = []
    for name, launcher in launchers.items():
        with of_pipeline(name):
            own = await check_nodes(plan.pipelines[name], launcher, root)
        verdicts += [each for each in own if each not in verdicts and each.subject != "host memory"]
    launcher = next(iter(launchers.values()))
    nodes = {node_id: launcher.node(node_id) for node_id in plan.used_nodes}
    available = {i: (node.name, (await node.look(()))["memory_gib"]) for i, node in nodes.items()}
    return [*verdicts, check_hosts(plan, available)]


def _host_gib(plan: FleetPlan, node_id: NodeId) -> dict[str, float]:
    return {
        name: sum(host_parts_gib(own, node_id).values())
        for name, own in plan.pipelines.items()
        if node_id in own.layout.used_nodes
    }


def _summed(parts_gib: Mapping[str, float]) -> str:
    listed = ", ".join(f"{name} {gib:,.1f}" for name, gib in parts_gib.items())
    return f"{sum(parts_gib.values()):,.1f} GiB ({listed})"
