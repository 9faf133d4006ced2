"""Building of a dataset's container images, and validation of each row's reference fix.

Work that is already done is skipped.
"""

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from executor.system.clock import together
from executor.tasks.datasets.loading import collect, read_rows
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.repos.container_commands import needs_unpacking, reason_of
from executor.tasks.repos.containers import ContainerRuntime, ContainerWorkspace
from executor.tasks.repos.images.folder import ImageFolder, located
from executor.tasks.repos.images.names import SIF, source_of
from executor.tasks.repos.outcomes import credit, read_outcomes
from executor.tasks.repos.startup_check import have_started, last_words
from executor.tasks.repos.tasks import RepairTask, data_folder, read_task
from executor.tasks.repos.workspaces import RepoWorkspace
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.workspace import remove_tree
from libra.core.errors import UserError
from libra.core.ids import ToolStatus
from libra.system.locks import take_lock

_PARTIAL: Final = ".partial"
"""The subfolder of the image folder that contains builds in progress."""
_BUILD_S: Final = 7200.0
_ARCHIVES: Final = (".tar", ".tar.gz", ".tgz")

COLUMNS: Final = ("parsed_commit_content", "patch")

_LOCK_FILE: Final = ".lock"
_GB: Final = 1e9


def _flush(image: Path) -> None:
    """Fsync the image's files, so that a machine crash cannot leave an image with empty files."""
    for path in _files(image):
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.fsync(file.fileno())


def _size_bytes(image: Path) -> int:
    return sum(path.stat().st_size for path in _files(image))


def _files(image: Path) -> list[Path]:
    if not image.is_dir():
        return [image]
    paths = (Path(folder, name) for folder, _, names in os.walk(image) for name in names)
    return [path for path in paths if not path.is_symlink() and path.is_file()]


def _archives_in(folder: Path) -> tuple[dict[str, Path], list[str]]:
    """Find the `docker save` archive of each container image in a folder.

    Returns:
        A map from image name to archive path, and a warning for each unreadable archive. The names omit the
        optional `docker://`, `docker.io/`, `library/` and `:latest`.

    Raises:
        UserError: If the folder has no archives.
    """
    files = sorted(path for path in folder.glob("*") if path.name.endswith(_ARCHIVES))
    if not files:
        raise UserError(f"--archives: {folder} holds no .tar file; name a folder of files from `docker save`")
    found: dict[str, Path] = {}
    warnings: list[str] = []
    for path in files:
        try:
            with tarfile.open(path) as archive:
                manifest = archive.extractfile("manifest.json")
                tags = [
                    tag
                    for image in json.loads(manifest.read() if manifest else "")
                    for tag in image["RepoTags"]
                ]
        except (OSError, EOFError, tarfile.TarError, ValueError, LookupError, TypeError) as error:
            warnings.append(f"warning: {path} is not a whole archive of a tagged image ({error})")
            continue
        found |= dict.fromkeys(map(_plain_name, tags), path.absolute())
    return found, warnings


def _plain_name(image: str) -> str:
    """Normalize an image name by removing the default prefixes and the `:latest` tag, which are optional.

    Docker and podman may add or omit these parts.
    """
    name = image.removeprefix("docker://").removeprefix("docker.io/").removeprefix("library/")
    return name.removesuffix(":latest")


class Edit(NamedTuple):
    """A shell command, with its stdin, that applies one part of a fix."""

    command: str
    stdin: str = ""


def _read_fix(row: Row) -> tuple[Edit, ...]:
    """Return the edits that apply a row's reference fix, or an empty tuple if it has none.

    The fix is R2E-Gym's parsed commit or a unified diff. Raises BadRow if it is malformed.
    """
    commit, patch = COLUMNS
    if row.has(commit) and row.value(commit):
        try:
            return tuple(_edits_of(row.decoded(commit)))
        except (LookupError, TypeError, AttributeError) as error:
            raise BadRow(f"{commit} is not a commit as R2E-Gym stores it ({error!r})") from None
    if row.has(patch) and (diff := row.text(patch, may_be_empty=True)).strip():
        return (Edit("git apply --whitespace=nowarn -", diff if diff.endswith("\n") else f"{diff}\n"),)
    return ()


def _edits_of(commit: Any) -> Iterator[Edit]:
    """Yield a command that rewrites or deletes each file changed by an R2E-Gym commit.

    The commit has the full new text of each file except binary ones, which are not rewritten. Writing in
    place preserves a file's mode.
    """
    for change in commit["file_diffs"]:
        name = change["header"]["file"]["path"]
        path, folder = shlex.quote(name), shlex.quote(name.rpartition("/")[0] or ".")
        if "deleted file" in (change["header"].get("misc_line") or ""):
            yield Edit(f"rm -f -- {path}")
        elif not change.get("is_binary_file"):
            if not isinstance(text := change["new_file_content"], str):
                raise TypeError(f"{name} has no new text")
            yield Edit(f"mkdir -p -- {folder} && cat >{path}", text)


async def _problem_of_fix(
    place: RepoWorkspace, task: RepairTask, fix: tuple[Edit, ...], limit_s: float
) -> str:
    """Apply a fix in an open workspace, run the hidden tests and return why they fail, or "" for reward 1.

    Raises:
        EnvironmentFailed: If a command cannot be run.
    """
    for edit in fix:
        made = await place.run(edit.command, stdin=edit.stdin.encode(errors="replace"))
        if made.status is not ToolStatus.SUCCESS:
            return f"the fix cannot be applied: {reason_of(made)}"
    tested = await place.test(task.tests, task.hidden_test_command, limit_s)
    outcomes = read_outcomes(tested.payload)
    if credit(outcomes, task.expected, partial=False):
        return ""
    if tested.status is ToolStatus.TIMEOUT:
        return f"the hidden tests take more than tests_time_limit_s, {limit_s:g} s"
    if not have_started(tested.payload, task.expected):
        return f"the hidden tests do not start: {last_words(tested.payload)}"
    names = sorted(
        name for name in {*outcomes, *task.expected} if outcomes.get(name) != task.expected.get(name)
    )
    first = (
        f"{names[0]} is {outcomes.get(names[0], 'absent')} instead of {task.expected.get(names[0], 'absent')}"
    )
    return f"{first}, and {len(names) - 1:,} more tests differ" if names[1:] else first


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
            return DataRow(row.place, path, read_task(row, data_folder(path), True), _read_fix(row))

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
            self._archives, warnings = _archives_in(self.options.archives)
            for warning in warnings:
                self.say(warning)
        self.folder.path.mkdir(parents=True, exist_ok=True)
        if (lock := take_lock(self.folder.path / _LOCK_FILE)) is None:
            raise UserError(f"{self.folder.path}: another command is filling it; wait until that has ended")
        try:
            remove_tree(self.folder.path / _PARTIAL)
            await self._fill_all()
        finally:
            await self.runtime.close()
            self.runtime.reaper.close()
            remove_tree(self.folder.path / _PARTIAL)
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

        await together(*(work() for _ in range(self.options.jobs)))

    async def _fill(self, image: str, rows: Sequence[DataRow]) -> str:
        """Build an image if necessary, validate its rows' reference fixes and return a status message."""
        path, how = located(image, rows[0].data_path, self.folder), "there already"
        try:
            if path is None:
                path, how = await self._build(image, self._source(image)), "built"
            elif self.options.is_unpacked and Path(path) == self.folder.entry(image, is_unpacked=False):
                path, how = await self._build(image, path), "unpacked from its SIF file"
            if Path(path).exists():
                self._sizes.append(await asyncio.to_thread(_size_bytes, Path(path)))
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
        if (archive := self._archives.get(_plain_name(image))) is None:
            raise EnvironmentFailed(f"no archive in {self.options.archives} has this tag")
        return f"docker-archive:{archive}"

    async def _build(self, image: str, source: str) -> str:
        """Build an Apptainer image from `source`, move it into the folder atomically, and return its path."""
        entry = self.folder.entry(image, is_unpacked=self.options.is_unpacked)
        (entry.parent / _PARTIAL).mkdir(exist_ok=True)
        work = Path(tempfile.mkdtemp(dir=entry.parent / _PARTIAL))
        draft, is_sif = work / "image", entry.name.endswith(SIF)
        # The cache would duplicate each image in the home folder. A login node's /tmp is often small.
        options = ["--disable-cache", *(() if is_sif else ("--sandbox", "--fix-perms"))]
        options += [] if os.environ.get("APPTAINER_TMPDIR") else ["--tmpdir", str(work)]
        try:
            argv = ["apptainer", "build", *options, str(draft), source]
            built = await self.runtime.tell(argv, b"", _BUILD_S)
            if built.status is not ToolStatus.SUCCESS:
                raise EnvironmentFailed(reason_of(built))
            await asyncio.to_thread(_flush, draft)
            return str(draft.rename(entry))
        finally:
            await asyncio.shield(asyncio.to_thread(remove_tree, work))

    async def _validate_fix(self, row: DataRow, path: str) -> None:
        """Test a row's reference fix in a container, and record the result.

        A row that was already tested is skipped, unless it failed and `options.again` is set.

        Raises:
            EnvironmentFailed: If no container or command starts. Nothing is recorded, since the row may be fine.
        """
        known = self.folder.problem_of(row.task)
        if known == "" or (known and not self.options.again):
            return
        with contextlib.closing(ContainerWorkspace(self.runtime, path)) as place:
            problem = await place.open()
            if not place.has_started:
                raise EnvironmentFailed(problem)
            if row.fix and not problem:
                problem = await _problem_of_fix(place, row.task, row.fix, self.options.tests_time_limit_s)
        if row.fix or problem:
            self.folder.record(row.task, row.place, problem)

    def _disk_usage_text(self, num_images: int) -> str:
        taken, free = sum(self._sizes), shutil.disk_usage(self.folder.path).free
        expected = taken / len(self._sizes) * num_images if self._sizes else 0.0
        return f"{taken / _GB:,.2f} GB taken of about {expected / _GB:,.2f}, {free / _GB:,.0f} GB free"
