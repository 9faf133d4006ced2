"""Writes and finds a run's checkpoints: the trainer's state, and which prompts were trained on or dropped.

checkpoints/step-000010/trainer/...       written by the trainer's ranks
    checkpoints/step-000010/progress.json     `Progress`: all prompts below `watermark`, and those in `beyond`
    checkpoints/step-000010/policy_state.json the scheduling policies' `state_dict` results, if any
    checkpoints/step-000013/interim           marks a checkpoint that the next one replaces

A checkpoint is renamed into place once complete. The next save deletes an interrupted save's leftovers.
"""

import asyncio
import contextlib
import json
import shutil
import threading
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol

from executor.system import progress as progress_module
from executor.trainer.checkpoint_metadata import read_facts
from libra.core.errors import UserError
from libra.policies.base import STATE_FILE
from libra.record.versions import VERSION_KEY, stored_version
from libra.system import atomic

_SUFFIX: Final = ".deleted"


@dataclass
class Progress:
    """The prompts that a run has consumed: all indices below `watermark`, plus those in `beyond`.

    Attributes:
        version: The resulting weight version.
        is_ending: Whether the run has been told to end. Prompts that are dropped from then on stay
            unconsumed, because the ending itself may have failed their episodes.
        lowest_rewards: The lowest reward that each data source has earned, if that is below 0.
        source_marks: Each data source's watermark. With n sources, source i has the prompts i, i + n and so on.
        source_trained: Each data source's number of trained groups. Both lists are empty for a single source.
    """

    version: int = 0
    watermark: int = 0
    beyond: set[int] = field(default_factory=set)
    is_ending: bool = False
    lowest_rewards: dict[str, float] = field(default_factory=dict)
    source_marks: list[int] = field(default_factory=list)
    source_trained: list[int] = field(default_factory=list)

    def begin_mix(self, num_sources: int) -> None:
        """Start tracking progress separately for each data source, keeping any counts restored from a checkpoint."""
        self.source_marks = self.source_marks or list(range(num_sources))
        self.source_trained = self.source_trained or [0] * num_sources

    def is_done(self, number: int) -> bool:
        """Return whether prompt `number` has already been trained on or dropped."""
        marks = self.source_marks or [self.watermark]
        return number < marks[number % len(marks)] or number in self.beyond

    def finish(self, numbers: Iterable[int]) -> None:
        """Mark the given prompt indices as trained on."""
        for number in numbers:
            self._consume(number)
            if self.source_trained:
                self.source_trained[number % len(self.source_trained)] += 1

    def _consume(self, number: int) -> None:
        if not self.is_done(number):
            self.beyond.add(number)
        marks = self.source_marks or [self.watermark]
        while (mark := marks[number % len(marks)]) in self.beyond:
            self.beyond.discard(mark)
            marks[number % len(marks)] += len(marks)
        self.watermark = min(marks)

    def drop(self, number: int) -> None:
        """Mark a prompt as consumed because its whole group was dropped, unless the run is ending."""
        if not self.is_ending:
            self._consume(number)

    def to_plain(self) -> dict[str, Any]:
        """Return a JSON-serializable dict for a checkpoint."""
        prompts = {"watermark": self.watermark, "beyond": sorted(self.beyond)}
        if self.source_marks:
            prompts |= {"source_marks": [*self.source_marks], "source_trained": [*self.source_trained]}
        return {"version": self.version, **prompts, "lowest_rewards": dict(self.lowest_rewards)}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any], place: str) -> "Progress":
        """Build a `Progress` from parsed JSON, raising a UserError that cites `place` if it is invalid."""
        try:
            version, watermark = int(plain["version"]), int(plain["watermark"])
            beyond = {int(number) for number in plain["beyond"]}
            lowest = {name: float(each) for name, each in dict(plain.get("lowest_rewards", {})).items()}
            marks, trained = (
                list(map(int, plain.get(key, ()))) for key in ("source_marks", "source_trained")
            )
        except (KeyError, OverflowError, TypeError, ValueError) as error:
            raise UserError(
                f"{place}: not a checkpoint's progress ({error}); remove that checkpoint"
            ) from error
        return cls(
            version, watermark, beyond, lowest_rewards=lowest, source_marks=marks, source_trained=trained
        )


_CHECKPOINT_VERSION = 1
"""The format version of `progress.json`. The trainer's files are versioned separately."""
_PREFIX = "step-"
_INTERIM = "interim"
_REMOVAL_WAIT_S = 5.0


class SavingTrainer(Protocol):
    """The part of the trainer client's interface that `Checkpoints.begin` uses."""

    async def begin_save(self, folder: Path) -> None: ...
    async def finish_save(self) -> None: ...


class Checkpoints:
    """A manager that writes, finds and prunes the checkpoints in `folder`.

    Args:
        interval_steps: The steps between checkpoints, or 0 to save only the last step.

    Attributes:
        policy_state: Returns the scheduling policies' serialized state, possibly empty.
        heard: Set once the policies have been notified of the train step. A save waits for this before
            reading their state and the consumed prompts.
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

    @property
    def is_periodic(self) -> bool:
        """Whether the user wants checkpoints before the run ends."""
        return self._interval > 0

    @property
    def is_writing(self) -> bool:
        """Whether a background save is in progress."""
        return self._writing is not None and not self._writing.done()

    def latest(self) -> Path | None:
        """Return the newest complete checkpoint, or None."""
        found = _list_checkpoints(self._folder)
        return found[-1] if found else None

    def has(self, version: int) -> bool:
        """Return whether step `version` has a checkpoint."""
        return self._path(version).is_dir()

    def is_due(self, version: int) -> bool:
        """Return whether a checkpoint is scheduled after step `version`."""
        return version == self._last_step or (self.is_periodic and version % self._interval == 0)

    async def save(
        self, progress: Progress, save_trainer: Callable[[Path], Awaitable[None]], *, is_interim: bool = False
    ) -> Path:
        """Write a checkpoint and return its path, deleting all but the newest `keep` checkpoints.

        Args:
            is_interim: Let the next checkpoint replace this one, so that frequent time-based saves do not displace
                the checkpoints that the user scheduled.
        """
        reading = asyncio.ensure_future(self._snapshot_when_notified(progress))
        final = self._path(progress.version)
        # Wait for the deletion, because the space may be needed.
        for leftover in list(self._folder.glob(".*.partial")):
            await asyncio.to_thread(shutil.rmtree, leftover)
        partial = atomic.begin_folder(final)
        try:
            await save_trainer(partial / "trainer")
            text, policy_state = await reading
            await asyncio.to_thread(atomic.write_file, partial / "progress.json", text, sync=True)
            if policy_state:
                await asyncio.to_thread(atomic.write_file, partial / STATE_FILE, policy_state, sync=True)
            if is_interim:
                (partial / _INTERIM).touch()
        except Exception:
            with contextlib.suppress(OSError):  # On a full disk, this frees space for the record and status.
                await _remove(partial)
            raise
        if final.exists():
            await _remove(final)
        atomic.commit_folder(final, overwrite=False)
        for old in _list_checkpoints(self._folder)[:-1]:
            if (old / _INTERIM).exists():
                await _remove(old)
        for old in _list_checkpoints(self._folder)[: -self._keep]:
            await _remove(old)
        return final

    async def _snapshot_when_notified(self, progress: Progress) -> tuple[str, bytes]:
        await self.heard.wait()
        return json.dumps(
            {VERSION_KEY: _CHECKPOINT_VERSION, **progress.to_plain()}
        ) + "\n", self.policy_state()

    async def begin(
        self, progress: Progress, trainer: SavingTrainer, *, is_interim: bool = False
    ) -> asyncio.Future[Path]:
        """Start a background save, and return its future once the trainer has snapshotted its state.

        Call `finish` first to wait for the previous save, and later to wait for this save.
        """
        taken = asyncio.get_running_loop().create_future()

        async def save_trainer(folder: Path) -> None:
            await trainer.begin_save(folder)
            taken.set_result(None)
            await trainer.finish_save()

        self._writing = asyncio.ensure_future(self.save(progress, save_trainer, is_interim=is_interim))
        await asyncio.wait([taken, self._writing], return_when=asyncio.FIRST_COMPLETED)
        return self._writing

    async def finish(self) -> None:
        """Wait for the latest background save, if any, and raise its error if it failed."""
        if self._writing is not None:
            with progress_module.stage("trainer", "writing a checkpoint"):
                await asyncio.shield(self._writing)

    def abandon(self) -> None:
        """Cancel any background save, without waiting for the trainer."""
        if self._writing is not None:
            self._writing.cancel()

    def _path(self, version: int) -> Path:
        return self._folder / f"{_PREFIX}{version:06d}"


async def _remove(folder: Path) -> None:
    """Delete a folder, finishing in the background if slow, so as not to delay training or a requeue."""
    await asyncio.to_thread(remove_in_background(folder).join, _REMOVAL_WAIT_S)


def _list_checkpoints(folder: Path) -> list[Path]:
    """Return the complete checkpoints, oldest first.

    User copies such as `step-000010.bak` are excluded, so they are never loaded or deleted.
    """
    found = (path for path in folder.glob(f"{_PREFIX}*") if path.name.removeprefix(_PREFIX).isdecimal())
    return sorted(filter(Path.is_dir, found), key=_version_of)


def _version_of(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix(_PREFIX))


def version_reached(folder: Path) -> int:
    """Return the step of the newest complete checkpoint in `folder`, or 0 if there is none."""
    return max(map(_version_of, _list_checkpoints(folder)), default=0)


def check_readable(folder: Path) -> None:
    """Raise UserError if this Libra cannot resume from the newest checkpoint in `folder`."""
    for newest in _list_checkpoints(folder)[-1:]:
        read_progress(newest)
        for facts in newest.glob("trainer/trainer.json"):
            read_facts(facts.parent)


def read_progress(checkpoint: Path) -> Progress:
    """Load a checkpoint's record of consumed prompts. Raises UserError."""
    path = checkpoint / "progress.json"
    try:
        plain = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(
            f"{path}: cannot be read ({error}); remove {checkpoint} to resume from an older one"
        ) from error
    if isinstance(plain, dict):
        stored_version(plain, path, newest=_CHECKPOINT_VERSION)
    return Progress.from_plain(plain, str(path))


def remove_in_background(folder: Path) -> threading.Thread:
    """Rename a folder away at once, delete it in a background thread, and return that thread.

    The process does not exit until the deletion ends. If it is killed, a later call deletes the leftovers.
    """
    folder.rename(folder.with_name(f".{uuid.uuid4().hex}{_SUFFIX}"))
    doomed = list(folder.parent.glob(f".*{_SUFFIX}"))

    def remove() -> None:
        for each in doomed:
            shutil.rmtree(each, ignore_errors=True)

    thread = threading.Thread(target=remove, name="removal")
    thread.start()
    return thread
