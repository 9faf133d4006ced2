"""Writes and finds a run's checkpoints: the trainer's state, and which prompts were trained on or dropped.

    checkpoints/step-000010/trainer/...       written by the trainer's ranks
    checkpoints/step-000010/progress.json     `Progress`: all prompts below `watermark`, and those in `beyond`
    checkpoints/step-000010/policy_state.json what the policies' `state_dict` returned, if any has one

A checkpoint gets its name when it is complete. The next save removes what an interrupted one left.
"""

import asyncio
import contextlib
import json
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from executor.runtime.store.removal import remove_in_background
from executor.system import _progress
from libra.core.errors import UserError
from libra.policies._state import STATE_FILE
from libra.record.versions import VERSION_KEY, stored_version
from libra.system import atomic


@dataclass
class Progress:
    """version: weight version that these prompts led to."""

    version: int = 0
    watermark: int = 0
    beyond: set[int] = field(default_factory=set)

    def is_done(self, number: int) -> bool:
        """Whether prompt `number` needs no more rollout."""
        return number < self.watermark or number in self.beyond

    def finish(self, numbers: Iterable[int]) -> None:
        """These are done now."""
        self.beyond.update(number for number in numbers if number >= self.watermark)
        while self.watermark in self.beyond:
            self.beyond.discard(self.watermark)
            self.watermark += 1

    def to_plain(self) -> dict[str, Any]:
        """For a checkpoint's JSON file."""
        return {"version": self.version, "watermark": self.watermark, "beyond": sorted(self.beyond)}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any], place: str) -> "Progress":
        """Back from JSON. Raises UserError that names `place` where something is missing or odd."""
        try:
            version, watermark = int(plain["version"]), int(plain["watermark"])
            beyond = {int(number) for number in plain["beyond"]}
        except (KeyError, OverflowError, TypeError, ValueError) as error:
            raise UserError(
                f"{place}: not a checkpoint's progress ({error}); remove that checkpoint"
            ) from error
        return cls(version, watermark, beyond)


CHECKPOINT_VERSION = 1
"""The format of `progress.json`. The trainer's files have a version of their own."""
_PREFIX = "step-"
_REMOVAL_WAIT_S = 5.0


class SavingTrainer(Protocol):
    """What `Checkpoints.begin` needs of the trainer's client."""

    async def begin_save(self, folder: Path) -> None: ...
    async def finish_save(self) -> None: ...


class Checkpoints:
    """The checkpoints below `folder`. interval_steps: 0 for only the last step.

    policy_state: returns the content of `STATE_FILE`, or nothing. It is called when the progress is read.
    heard: both are read only once this is set, which says that the policies have heard of the step.
    """

    def __init__(self, folder: Path, *, interval_steps: int, keep: int, last_step: int) -> None:
        self._folder = folder
        self._interval = interval_steps
        self._keep = keep
        self._last_step = last_step
        self._writing: asyncio.Future[Path] | None = None
        self.policy_state: Callable[[], bytes] = bytes
        self.heard = asyncio.Event()
        self.heard.set()

    def latest(self) -> Path | None:
        """The newest complete one."""
        found = self._all()
        return found[-1] if found else None

    def has(self, version: int) -> bool:
        """Whether there is one after step `version`."""
        return self._path(version).is_dir()

    def is_due(self, version: int) -> bool:
        """Whether one is to be written after step `version`."""
        return version == self._last_step or (self._interval > 0 and version % self._interval == 0)

    async def save(self, progress: Progress, save_trainer: Callable[[Path], Awaitable[None]]) -> Path:
        """Write one for `progress`; older ones beyond `keep` go."""
        reading = asyncio.ensure_future(self._read_when_heard(progress))
        final = self._path(progress.version)
        for leftover in list(self._folder.glob(".*.partial")):  # waited for, since its space may be needed
            await asyncio.to_thread(shutil.rmtree, leftover)
        partial = atomic.begin_folder(final)
        try:
            await save_trainer(partial / "trainer")
            text, policy_state = await reading
            await asyncio.to_thread(atomic.write_file, partial / "progress.json", text, sync=True)
            if policy_state:
                await asyncio.to_thread(atomic.write_file, partial / STATE_FILE, policy_state, sync=True)
        except Exception:
            with contextlib.suppress(
                OSError
            ):  # On a full disk this makes room for the record and the status.
                await _remove(partial)
            raise
        if final.exists():
            await _remove(final)
        atomic.commit_folder(final, overwrite=False)
        for old in self._all()[: -self._keep]:
            await _remove(old)
        return final

    async def _read_when_heard(self, progress: Progress) -> tuple[str, bytes]:
        await self.heard.wait()
        return json.dumps(
            {VERSION_KEY: CHECKPOINT_VERSION, **progress.to_plain()}
        ) + "\n", self.policy_state()

    async def begin(self, progress: Progress, trainer: SavingTrainer) -> None:
        """As `save`, but returns once the trainer has taken its state. `finish` must come before and after."""
        taken = asyncio.get_running_loop().create_future()

        async def save_trainer(folder: Path) -> None:
            await trainer.begin_save(folder)
            taken.set_result(None)
            await trainer.finish_save()

        self._writing = asyncio.ensure_future(self.save(progress, save_trainer))
        await asyncio.wait([taken, self._writing], return_when=asyncio.FIRST_COMPLETED)

    async def finish(self) -> None:
        """Wait for the checkpoint that is being written, if any. Raises what made it fail."""
        if self._writing is not None:
            with _progress.stage("trainer", "writing a checkpoint"):
                await asyncio.shield(self._writing)

    def abandon(self) -> None:
        """Stop waiting for the trainer."""
        if self._writing is not None:
            self._writing.cancel()

    def _path(self, version: int) -> Path:
        return self._folder / f"{_PREFIX}{version:06d}"

    def _all(self) -> list[Path]:
        return _complete(self._folder)


async def _remove(folder: Path) -> None:
    """A large one goes on being deleted in the background, so it holds up neither the next step nor a requeue."""
    await asyncio.to_thread(remove_in_background(folder).join, _REMOVAL_WAIT_S)


def _complete(folder: Path) -> list[Path]:
    """Oldest first. A user's copy, such as `step-000010.bak`, is neither resumed from nor deleted."""
    found = (path for path in folder.glob(f"{_PREFIX}*") if path.name.removeprefix(_PREFIX).isdecimal())
    return sorted(filter(Path.is_dir, found), key=_version_of)


def _version_of(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix(_PREFIX))


def version_reached(folder: Path) -> int:
    """Version of the newest complete checkpoint below `folder`, 0 where there is none."""
    return max(map(_version_of, _complete(folder)), default=0)


def read_progress(checkpoint: Path) -> Progress:
    """The progress stored in a checkpoint. Raises UserError."""
    path = checkpoint / "progress.json"
    try:
        plain = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(
            f"{path}: cannot be read ({error}); remove {checkpoint} to resume from an older one"
        ) from error
    if isinstance(plain, dict):
        stored_version(plain, path, newest=CHECKPOINT_VERSION)
    return Progress.from_plain(plain, str(path))
