"""Repository repair tasks, each with an issue, a repository, hidden tests and expected outcomes.

Tasks are read from R2E-Gym's public columns (`docker_image`, `problem_statement`, `expected_output_json`),
with the repository and tests in the image. Alternatively, the additional columns `repo_path` and `tests_path`
give local folders.
"""

import io
import os
import shutil
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from executor.tasks.datasets.loading import Loaded, load
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.repos.history import history_folders
from executor.tasks.repos.outcomes import read_expected
from executor.tasks.tools.private import REPOSITORY, hide, private_paths
from libra.workloads.prompt_lengths import issue_in

_IMAGE_TESTS: Final = "python -m pytest -q"
IMAGE_HIDDEN_TESTS: Final = "/bin/bash run_tests.sh"
LOCAL_TESTS: Final = "python3 -m unittest"
_WRITTEN_AT: Final = 1e9
"""The modification time of every generated file. Grading finds the agent's edits by a different one."""


@dataclass(frozen=True, slots=True)
class Files:
    """A set of files, given either as in-memory text or as a folder on disk.

    Attributes:
        texts: The file contents, by path.
        folder: A folder whose entire contents are used instead.
    """

    texts: Mapping[str, str] = field(default_factory=dict)
    folder: Path | None = None

    def copy_to(self, target: Path) -> None:
        """Write the files into `target`, which may already exist. Raises OSError on failure.

        Private files inside the folder, such as hidden tests or the job's data, are left out.
        """
        if self.folder is not None:
            source = os.path.realpath(self.folder)
            shutil.copytree(source, target, symlinks=True, ignore=_private_names, dirs_exist_ok=True)
            return
        for path, text in self.texts.items():
            file = target / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")
            os.utime(file, (_WRITTEN_AT, _WRITTEN_AT))

    def archive(self) -> bytes:
        """Return the files as a gzipped tar archive. Raises OSError on failure."""
        kept = io.BytesIO()
        with tarfile.open(fileobj=kept, mode="w:gz", compresslevel=1) as archive:
            if self.folder is not None:
                for path in sorted(self.folder.iterdir()):
                    archive.add(path, path.name)
            for path, text in self.texts.items():
                content = text.encode()
                about = tarfile.TarInfo(path)
                about.size = len(content)
                archive.addfile(about, io.BytesIO(content))
        return kept.getvalue()


def _private_names(folder: str, names: list[str]) -> list[str]:
    """Return the `names` that are private and must not be copied. `.git` is copied, for its index and tags."""
    private = private_paths()
    return [
        name for name in names if name != ".git" and private.get(f"{folder}/{name}", REPOSITORY) != REPOSITORY
    ]


@dataclass(frozen=True, slots=True)
class RepairTask:
    """A task in which the agent must fix an issue in a repository, graded by hidden tests.

    Attributes:
        issue: The problem statement shown to the agent.
        expected: The expected outcome of each hidden test.
        image: The container image, or "" if no container is needed.
        repository: The repository's files, or None if they are in the image.
        tests: The hidden tests, or None if they are in the image.
        test_command: The command that the `test` tool runs.
        hidden_test_command: The command that determines the reward.
    """

    issue: str
    expected: dict[str, str]
    image: str = ""
    repository: Files | None = None
    tests: Files | None = None
    test_command: str = LOCAL_TESTS
    hidden_test_command: str = LOCAL_TESTS


def data_folder(data_path: str | Path) -> Path:
    """Return the folder against which a dataset's relative paths are resolved."""
    path = Path(data_path)
    return path if path.is_dir() else path.parent


def load_tasks(path: str, *, in_container: bool, skip_bad_rows: bool) -> Loaded[RepairTask]:
    """Load the repair tasks from the dataset at `path`. Raises UserError if it is unusable."""
    folder = data_folder(path)
    return load(path, lambda row: read_task(row, folder, in_container), skip_bad_rows=skip_bad_rows)


def read_task(row: Row, folder: Path, in_container: bool) -> RepairTask:
    """Parse a dataset row into a repair task, with paths relative to `folder`. Raises BadRow if invalid."""
    issue = issue_in(row.text("problem_statement"))
    try:
        expected = read_expected(row.text("expected_output_json"))
    except ValueError as error:
        raise error if isinstance(error, BadRow) else BadRow(f"expected_output_json {error}") from error
    if in_container:
        tests, hidden = _IMAGE_TESTS, IMAGE_HIDDEN_TESTS
        image, repository, hidden_files = row.text("docker_image"), None, None
    else:
        if not row.has("repo_path"):
            raise BadRow(
                "has no column repo_path, and a repository in an image needs backend: docker or apptainer"
            )
        tests, hidden = LOCAL_TESTS, LOCAL_TESTS
        image, (repository, hidden_files) = "", _local_files(row, folder)
    return RepairTask(
        issue,
        expected,
        image,
        repository,
        hidden_files,
        row.text("test_command") if row.has("test_command") else tests,
        row.text("hidden_test_command") if row.has("hidden_test_command") else hidden,
    )


def _local_files(row: Row, folder: Path) -> tuple[Files, Files]:
    """Return a row's repository and hidden tests, and hide their folders from all sandboxes.

    The repository is hidden too, because a later snapshot of the same project contains another task's fix.
    """
    repository, tests = _folder(row, "repo_path", folder), _folder(row, "tests_path", folder)
    if tests.samefile(repository):
        raise BadRow(
            "tests_path is the same folder as repo_path, which the agent sees; give the tests their own"
        )
    hide("a task's hidden tests", [tests])
    hide(REPOSITORY, [repository])
    hide("a task's git history", history_folders(repository))
    return Files(folder=repository), Files(folder=tests)


def _folder(row: Row, column: str, folder: Path) -> Path:
    path = folder / row.text(column)
    if not path.is_dir():
        raise BadRow(f"{column}: {path} is not a folder")
    return path
