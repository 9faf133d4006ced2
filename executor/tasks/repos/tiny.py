"""A generator of tiny buggy repositories, for trying repair tasks without a download.

`python -m executor.tasks.repos.tiny FOLDER` writes a dataset for `r2e_gym`: `tasks.jsonl`, and a folder for
each repository and its tests. A `programs` task is a module with one planted bug. A `digits` task is a
setting with a wrong digit, which even a random model sometimes fixes. The same seed gives the same
repositories.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import Final

import numpy as np

from executor.tasks.repos.files import Files
from executor.tasks.repos.planted import BUGS, PlantedBug
from executor.tasks.repos.tasks import LOCAL_TESTS, RepairTask
from libra.config.tasks.coding import TinyKind
from libra.core.streams import stream

HIDDEN_TEST_COMMAND: Final = f"{LOCAL_TESTS} -v test_hidden"
SETTINGS: Final = ("limit", "width", "depth", "batch", "tries", "pages", "ports", "lines")


def tiny_tasks(kind: TinyKind, number: int, seed: int) -> tuple[RepairTask, ...]:
    """Generate `number` synthetic repair tasks. The `programs` kind cycles through the entries of `BUGS`."""
    rng = stream(seed, "repos.tiny")
    return tuple(islice(_programs(rng) if kind == "programs" else _digits(rng), number))


def _programs(rng: np.random.Generator) -> Iterator[RepairTask]:
    while True:
        for i in rng.permutation(len(BUGS)):
            yield program_task(BUGS[i])


def program_task(bug: PlantedBug) -> RepairTask:
    """Build a repair task whose repository contains the planted bug."""
    texts = {
        f"{bug.name}.py": bug.source.replace(bug.right, bug.wrong),
        f"test_{bug.name}.py": _tests(bug.name, "TestSeen", {"test_simple": bug.visible}),
        "README.md": f"# {bug.name}\n\nRun the tests with `{LOCAL_TESTS}`.\n",
    }
    issue = f"In {bug.name}.py: {bug.issue}"
    return _task(issue, texts, _tests(bug.name, "TestHidden", bug.hidden), list(bug.hidden))


def _digits(rng: np.random.Generator) -> Iterator[RepairTask]:
    for i in count():
        name = SETTINGS[i % len(SETTINGS)]
        right = int(rng.integers(10))
        wrong = (right + int(rng.integers(1, 10))) % 10
        tests = _tests(
            "settings", "TestHidden", {"test_value": f"self.assertEqual(settings.{name}, {right})"}
        )
        yield _task(f"{name}={right}", {"settings.py": f"{name} = {wrong}\n"}, tests, ["test_value"])


def _task(issue: str, texts: dict[str, str], tests: str, names: list[str]) -> RepairTask:
    expected = {f"TestHidden.{name}": "PASSED" for name in names}
    hidden = Files({"test_hidden.py": tests})
    return RepairTask(issue, expected, "", Files(texts), hidden, hidden_test_command=HIDDEN_TEST_COMMAND)


def _tests(module: str, name: str, bodies: dict[str, str]) -> str:
    methods = "".join(f"\n    def {test}(self):\n        {body}\n" for test, body in bodies.items())
    return f"import unittest\n\nimport {module}\n\n\nclass {name}(unittest.TestCase):{methods}"


def write_data_set(folder: Path, tasks: tuple[RepairTask, ...]) -> Path:
    """Write the tasks into `folder`, and return the dataset file to use in an experiment.

    Raises OSError if writing fails.
    """
    rows: list[str] = []
    for i, task in enumerate(tasks):
        assert task.repository is not None
        assert task.tests is not None
        task.repository.copy_to(folder / f"{i}" / "repo")
        task.tests.copy_to(folder / f"{i}" / "tests")
        row = {
            "repo_name": f"tiny-{i}", "docker_image": "", "commit_hash": "",
            "problem_statement": f"[ISSUE]\n{task.issue}\n[/ISSUE]",
            "expected_output_json": json.dumps(task.expected),
            "repo_path": f"{i}/repo", "tests_path": f"{i}/tests",
            "test_command": task.test_command, "hidden_test_command": task.hidden_test_command,
        }  # fmt: skip
        rows.append(json.dumps(row) + "\n")
    file = folder / "tasks.jsonl"
    file.write_text("".join(rows), encoding="utf-8")
    return file


def main(argv: list[str] | None = None) -> int:
    """Write the dataset that the command-line arguments describe, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m executor.tasks.repos.tiny", description="Write tiny broken repositories."
    )
    parser.add_argument("folder", type=Path, help="output folder")
    parser.add_argument("--kind", choices=("programs", "digits"), default="programs", help="kind of bug")
    parser.add_argument(
        "--number", type=int, default=len(BUGS), help="number of repositories (default: %(default)s)"
    )
    parser.add_argument("--seed", type=int, default=0, help="random seed (default: 0)")
    args = parser.parse_args(argv)
    for name in ("tasks.jsonl", *map(str, range(args.number))):
        if (args.folder / name).exists():
            parser.exit(2, f"{args.folder / name}: exists already; remove it, or name another folder\n")
    try:
        file = write_data_set(args.folder, tiny_tasks(args.kind, args.number, args.seed))
    except OSError as error:
        parser.exit(2, f"{error.filename}: {error.strerror}; name another folder\n")
    sys.stdout.write(f"{file}: {args.number} repositories; name it in workload.environment.data_path\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
