"""Supervision of one pipeline on a shared GPU pool, with restarts, in its own run folder."""

import asyncio
import io
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from executor.fleet.backend import PooledBackend
from executor.fleet.client import PoolClient
from executor.fleet.nodes import PipelineLauncher
from executor.fleet.plan import PipelinePlan
from executor.fleet.pool import PoolDriver
from executor.runtime.attempt import Parts, execute
from executor.runtime.lifecycle import Host, Outcome, RealBackend
from executor.runtime.supervisor import Attempt, Ending, Supervisor
from executor.sharing.swap.restart import LaunchedTrainer
from executor.startup.plan import RunPlan
from executor.storage.run_folder import RunFolder
from executor.storage.run_state import Exit, RunState
from executor.system.launchers.base import Launcher
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.fleet.names import Priority, Role
from libra.record.fleet_runs.metrics import Standing

KILL_AFTER_S: Final = 35.0
CANCEL_AFTER_S: Final = 45.0
"""When a stopping pipeline's attempt is cancelled, after its processes are killed at `KILL_AFTER_S`.
Including the wait for its GPUs, shutdown takes under a minute.
"""


class _LineForwarder(io.StringIO):
    """A text stream that forwards each non-blank write to a callback.

    It is not a TTY, so pipelines do not overwrite each other's status line.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        super().__init__()
        self._say = say

    def write(self, text: str, /) -> int:
        if text.strip():
            self._say(text.strip())
        return len(text)


class PipelineRunner(Supervisor):
    """The supervisor that runs and restarts one pipeline on a shared GPU pool.

    Args:
        fail_run: Called if the pipeline's GPUs stay in use after it has left the pool.
        time_left_s: Returns the Slurm allocation's remaining time.
    """

    def __init__(
        self,
        plan: PipelinePlan,
        folder: RunFolder,
        launcher: PipelineLauncher,
        pool: PoolDriver,
        say: Callable[[str], None],
        fail_run: Callable[[UserError], None],
        time_left_s: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.name = name = plan.spec.pipeline_id
        super().__init__(
            folder.root,
            lambda text: say(f"[{name}] {text}"),
            began_at=time.time(),
            num_gpus=0,
            max_restarts=0 if pool.config.strict else plan.config.max_trainer_restarts,
            time_left_s=time_left_s,
            margin_s=plan.slurm.checkpoint_margin_s,
        )
        self.plan, self.folder = plan, folder
        self.client = PoolClient(plan.spec, pool, launcher, self._on_stop)
        self._launcher, self._fail_run = launcher, fail_run
        self._timers: list[asyncio.TimerHandle] = []
        self._cancelled_for = ""
        self._charged_gpu_s = 0.0
        self._is_over = self._is_asked_to_end = False

    async def run_pipeline(self, host: Callable[[], Host], parts: Parts, job_id: str, log: str) -> Ending:
        """Run the pipeline until it finishes, is stopped or fails permanently. Only bugs raise exceptions."""
        state, client = RunState.read(self.folder.root), self.client
        state.begin(self.folder.root, "starting", "", self.plan.resolved.experiment.total_steps, log)
        # Set it after `begin`, because the job ID must map to the fleet's folder, not this one.
        state.job_id = job_id
        trainer = partial(self._trainer_on_its_gpus, parts)
        parts = replace(
            parts, trainer=trainer, backend=partial(PooledBackend, client, _LineForwarder(self._say))
        )
        try:
            ending = await self.run(
                lambda on_backend: self._execute(host(), parts, on_backend), self._launcher, state
            )
        finally:
            self._is_over = True
        if client.standing is Standing.FAILED and ending.status is Exit.STOPPED and not self._is_asked_to_end:
            ending = replace(ending, status=Exit.FAILED, why=client.reason)
            state.phase, state.exit_status, state.first_error = "failed", int(Exit.FAILED), client.reason
            self._write()
        if ending.status in (Exit.FAILED, Exit.REFUSED):
            client.standing, client.reason = Standing.FAILED, ending.why.partition("\n")[0]
            client.failed_s = min(client.failed_s, client.pool.clock.now_s())
        else:
            client.standing = Standing.FINISHED if ending.status is Exit.DONE else Standing.STOPPED
            client.reason = self._cancelled_for or ending.why
        return ending

    def interrupt(self) -> None:
        """Stop the pipeline immediately. A second call skips the graceful shutdown."""
        if not self._is_over:
            self._is_asked_to_end = True
            self._interrupt()

    def save_and_stop(self, reason: EndReason) -> None:
        """Finish the current train step, write a checkpoint and stop."""
        if not self._is_over:
            self._save_and_stop(reason)

    def _install_signal_handlers(self) -> None:
        """Install no signal handlers, because the fleet handles signals for all pipelines."""

    async def _try(self, attempt: Attempt, launcher: Launcher) -> Ending | None:
        """Run one attempt and return how the run ended, or None to retry.

        With `fleet.strict`, one pipeline's failure cancels all others, so there is no retry, even on a spare
        node.
        """
        ending = await super()._try(attempt, launcher)
        if ending is None and self.client.pool.config.strict:
            return Ending(Exit.FAILED, self.client.reason)
        return ending

    async def _execute(self, host: Host, parts: Parts, on_backend: Callable[[RealBackend], None]) -> Outcome:
        client = self.client
        client.join()
        try:
            return await execute(self.plan, self.folder, self._launcher, host, self._say, on_backend, parts)
        except Exception as error:
            client.leave(error)
            raise
        finally:
            client.leave()
            for timer in self._timers:
                timer.cancel()
            self._launcher.kill_all()  # A cancelled shutdown may have left processes running.
            try:
                await client.gone()
            except UserError as error:
                self._fail_run(error)

    @asynccontextmanager
    async def _trainer_on_its_gpus(
        self, parts: Parts, plan: RunPlan, folder: RunFolder, launcher: Launcher
    ) -> AsyncIterator[LaunchedTrainer]:
        await self.client.acquire(Role.ACTOR_TRAIN, Priority.INITIALIZATION)
        async with parts.trainer(plan, folder, launcher) as trainer:
            yield trainer

    def _on_stop(self, cancelled_for: str) -> None:
        if self._backend is not None and self._backend.is_saving and not self._interrupted:
            # A preemption's notice ends the engines, and so fails every pipeline. Each still saves, for as
            # long as the allocation allows.
            if cancelled_for:
                self._backend.driver.fail(UserError(cancelled_for))
            return
        loop = asyncio.get_running_loop()
        self._timers = [
            loop.call_later(KILL_AFTER_S, self._launcher.kill_all),
            loop.call_later(CANCEL_AFTER_S, self._cancel_shutdown),
        ]
        if cancelled_for:
            self._cancelled_for = cancelled_for
            self._say(f"cancelled: {cancelled_for}")
            if not self._interrupted:
                self._interrupt()

    def _cancel_shutdown(self) -> None:
        self.report(f"its shutdown was cut off after {CANCEL_AFTER_S:g} s")
        self._interrupted = True
        self._interrupt()

    def _write(self) -> None:
        gpu_s = sum(each for (name, _), each in self.client.pool.timeline.gpu_s.items() if name == self.name)
        self.state.gpu_hours += (gpu_s - self._charged_gpu_s) * self.plan.layout.on_gpus / 3600
        self._charged_gpu_s = gpu_s
        super()._write()
