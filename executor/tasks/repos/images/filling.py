"""Building of a dataset's container images, and validation of each row's reference fix.

Work that is already done is skipped.
"""

import asyncio
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from executor.tasks.datasets.files import read_rows
from executor.tasks.datasets.loading import collect
from executor.tasks.datasets.rows import Row
from executor.tasks.repos.containers import ContainerPlace, ContainerRuntime
from executor.tasks.repos.images.building import PARTIAL, archives_in, build, plain_name, size_bytes
from executor.tasks.repos.images.folder import ImageFolder
from executor.tasks.repos.images.loading import data_folder, located
from executor.tasks.repos.images.names import source_of
from executor.tasks.repos.images.true_fix import COLUMNS, Edit, problem_of_fix, read_fix
from executor.tasks.repos.runtime.replies import needs_unpacking
from executor.tasks.repos.tasks import RepairTask, read_task
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.workspace import remove_tree
from libra.core.errors import UserError
from libra.system.locks import take_lock

_LOCK_FILE: Final = ".lock"
_GB: Final = 1e9


class DataRow(NamedTuple):
    """A dataset row, parsed into a repair task and its reference fix.

    Attributes:
        place: The row's file and line.
        data_path: The dataset path, against which a relative image path is resolved.
    """

    place: str
    data_path: Path
    task: RepairTask
    fix: tuple[Edit, ...]


@dataclass(frozen=True, slots=True)
class Options:
    """The options for building a dataset's images and validating its reference fixes.

    Attributes:
        archives: A folder of `docker save` archives to build from, instead of any registry.
        again: Whether to retry the rows whose reference fix failed before.
    """

    tests_time_limit_s: float
    is_unpacked: bool = False
    archives: Path | None = None
    jobs: int = 1
    again: bool = False


def read_data(paths: Iterable[Path], *, skip_bad_rows: bool) -> list[DataRow]:
    """Read the rows of these dataset files and folders, including held-out files.

    Raises UserError if a dataset is unusable.
    """
    found: dict[str, DataRow] = {}
    for path in paths:

        def row_of(row: Row, path: Path = path) -> DataRow:
            return DataRow(row.place, path, read_task(row, data_folder(path), True), read_fix(row))

        loaded = collect(str(path), read_rows(path), row_of, skip_bad_rows=skip_bad_rows)
        found |= {row.place: row for row in loaded.items}
    return list(found.values())


@dataclass
class Filling:
    """One pass over a dataset that builds its missing images and validates each row's reference fix.

    Attributes:
        say: Receives progress messages.
        failures: The reason why each failed image is missing or did not start.
    """

    folder: ImageFolder
    runtime: ContainerRuntime
    rows: Sequence[DataRow]
    options: Options
    say: Callable[[str], None]
    failures: dict[str, str] = field(default_factory=dict[str, str])
    _archives: dict[str, Path] = field(default_factory=dict[str, Path])
    _sizes: list[int] = field(default_factory=list[int])

    async def run(self) -> None:
        """Lock the image folder, build the missing images and validate the reference fixes.

        Raises UserError or OSError if the runtime or a folder is unusable.
        """
        await self.runtime.preflight()
        if self.options.archives is not None:
            self._archives, warnings = archives_in(self.options.archives)
            for warning in warnings:
                self.say(warning)
        self.folder.path.mkdir(parents=True, exist_ok=True)
        if (lock := take_lock(self.folder.path / _LOCK_FILE)) is None:
            raise UserError(f"{self.folder.path}: another command is filling it; wait until that has ended")
        try:
            remove_tree(self.folder.path / PARTIAL)
            await self._fill_all()
        finally:
            await self.runtime.close()
            self.runtime.reaper.close()
            remove_tree(self.folder.path / PARTIAL)
            lock.let_go()

    def summary(self) -> Iterator[str]:
        """Yield report lines: the rows whose reference fix fails, the images that failed, and the totals."""
        problems = [self.folder.problem_of(row.task) for row in self.rows]
        for row, problem in zip(self.rows, problems, strict=True):
            if problem:
                yield f"unsolvable: {row.place} ({row.task.image}): {problem}"
        for image, reason in self.failures.items():
            yield f"failed: {image}: {reason}"
        yield f"{self.folder.path}: {len(self._sizes):,} images, {sum(self._sizes) / _GB:,.2f} GB"
        unsolvable, without_fix = sum(map(bool, problems)), sum(not row.fix for row in self.rows)
        yield (
            f"{len(self.rows):,} rows: {problems.count(''):,} earn 1 with their true fix, {unsolvable:,} do not, "
            f"and {problems.count(None):,} were not tried"
        )
        if any(map(needs_unpacking, self.failures.values())):
            yield "SIF files cannot be mounted here; add --unpacked"
        if without_fix:
            yield f"{without_fix:,} rows have no true fix in a column {' or '.join(COLUMNS)}"
        if unsolvable:
            yield "a run leaves out those that do not, unless workload.environment.skip_unsolvable is false"

    async def _fill_all(self) -> None:
        by_image: dict[str, list[DataRow]] = {}
        for row in self.rows:
            by_image.setdefault(row.task.image, []).append(row)
        waiting, done = iter(by_image.items()), list[str]()

        async def work() -> None:
            for image, rows in waiting:
                outcome = await self._fill(image, rows)
                done.append(image)
                self.say(
                    f"[{len(done):,}/{len(by_image):,}] {image}: {outcome}; {self._disk_usage_text(len(by_image))}"
                )

        workers = [asyncio.create_task(work()) for _ in range(self.options.jobs)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)

    async def _fill(self, image: str, rows: Sequence[DataRow]) -> str:
        """Build an image if necessary, validate its rows' reference fixes and return a status message."""
        path, how = located(image, rows[0].data_path, self.folder), "there already"
        try:
            if path is None:
                path, how = await self._build(image, self._source(image)), "built"
            elif self.options.is_unpacked and Path(path) == self.folder.entry(image, is_unpacked=False):
                path, how = await self._build(image, path), "unpacked from its SIF file"
            if Path(path).exists():
                self._sizes.append(await asyncio.to_thread(size_bytes, Path(path)))
            for row in rows:
                await self._validate_fix(row, path)
        except EnvironmentFailed as error:
            self.failures[image] = str(error)
            return f"failed: {error}"
        unsolvable = any(self.folder.problem_of(row.task) for row in rows)
        return f"{how}, but its true fix does not earn 1" if unsolvable else how

    def _source(self, image: str) -> str:
        if self.options.archives is None:
            return source_of(image)
        if (archive := self._archives.get(plain_name(image))) is None:
            raise EnvironmentFailed(f"no archive in {self.options.archives} has this tag")
        return f"docker-archive:{archive}"

    async def _build(self, image: str, source: str) -> str:
        entry = self.folder.entry(image, is_unpacked=self.options.is_unpacked)
        if reason := await build(self.runtime, source, entry):
            raise EnvironmentFailed(reason)
        return str(entry)

    async def _validate_fix(self, row: DataRow, path: str) -> None:
        """Test a row's reference fix in a container, and record the result.

        A row that was already tested is skipped, unless it failed and `options.again` is set.

        Raises:
            EnvironmentFailed: If no container starts. Nothing is recorded, since the row may be fine.
        """
        known = self.folder.problem_of(row.task)
        if known == "" or (known and not self.options.again):
            return
        place = ContainerPlace(self.runtime, path)
        try:
            problem = await place.open()
            if not place.has_started:
                raise EnvironmentFailed(problem)
            if row.fix and not problem:
                problem = await problem_of_fix(place, row.task, row.fix, self.options.tests_time_limit_s)
        finally:
            place.close()
        if row.fix or problem:
            self.folder.record(row.task, row.place, problem)

    def _disk_usage_text(self, num_images: int) -> str:
        taken, free = sum(self._sizes), shutil.disk_usage(self.folder.path).free
        expected = taken / len(self._sizes) * num_images if self._sizes else 0.0
        return f"{taken / _GB:,.2f} GB taken of about {expected / _GB:,.2f}, {free / _GB:,.0f} GB free"
