"""Attempts on stand-ins that are killed by SIGKILL at a chosen moment, each in a forked process of its own."""

import asyncio
import itertools
import json
import multiprocessing
import os
import signal
import sys
from dataclasses import dataclass, field
from pathlib import Path

from executor.storage.journal import JournaledRecord
from tests.support.fake_run import FakeTrainer, run_fake

_FILE_EVENTS = ("open", "os.rename", "os.remove", "os.rmdir", "os.mkdir")


@dataclass
class Remembering(FakeTrainer):
    """Its weights are the list of trajectories that it has trained on, and it saves them while steps go on."""

    root: Path = Path()
    trained: list[int] = field(default_factory=list)
    unwritten: Path | None = None

    async def wait_ready(self, timeout_s=300.0):
        if self.version and not self.trained:
            self.trained = weights_in(self.root / "checkpoints" / f"step-{self.version:06d}")
        return self.version

    async def step(self, batch, version):
        result = await super().step(batch, version)
        self.trained = [*self.trained, *(sample.trajectory_id for sample in batch.samples)]
        return result

    async def begin_save(self, folder):
        await self.save(folder)
        self.unwritten, self.taken = Path(folder), self.trained

    async def finish_save(self):
        await asyncio.sleep(0.005)
        (self.unwritten / "weights.json").write_text(json.dumps(self.taken))


def weights_in(checkpoint: Path) -> list[int]:
    return json.loads((checkpoint / "trainer" / "weights.json").read_text())


def attempt(folder: Path, sets: tuple[str, ...], kind: str = "", count: int = 0) -> bool:
    """Return whether it was killed: before its `count`th `file` operation in the run's folder, or `event`."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=_attempt, args=(folder, sets, kind, count))
    process.start()
    process.join(200)
    process.kill() if (is_late := process.is_alive()) else None
    assert not is_late
    assert process.exitcode in (0, -signal.SIGKILL)
    return process.exitcode != 0


def _attempt(folder: Path, sets: tuple[str, ...], kind: str, count: int) -> None:
    ticks, root, append = itertools.count(1), str(folder / "run"), JournaledRecord.append

    def tick(what: str) -> None:
        if what == kind and next(ticks) == count:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_audit(event: str, args: tuple) -> None:
        # rmtree names its files relative to a descriptor.
        if event in _FILE_EVENTS and (event in ("os.remove", "os.rmdir") or str(args[0]).startswith(root)):
            tick("file")

    def append_or_die(self, step) -> None:
        tick("event")
        append(self, step)

    sys.addaudithook(on_audit)
    JournaledRecord.append = append_or_die
    run = run_fake(folder, *sets, trainer=Remembering(root=folder / "run"), limit_s=150)
    assert run.outcome.error is None, run.outcome.error
