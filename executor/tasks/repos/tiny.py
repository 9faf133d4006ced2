"""A generator of tiny buggy repositories, for trying repair tasks without a download.

`python -m executor.tasks.repos.tiny FOLDER` writes a dataset for `r2e_gym`: `tasks.jsonl`, and a folder for
each repository and its tests. A `programs` task is a module with one planted bug. A `digits` task is a
setting with a wrong digit, which even a random model sometimes fixes. The same seed gives the same
repositories.

A test verifies that each module's hidden tests pass as written, and fail once `wrong` replaces `right`.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from pathlib import Path
from typing import Final

import numpy as np

from executor.tasks.repos.tasks import LOCAL_TESTS, Files, RepairTask
from libra.config.tasks.coding import TinyKind
from libra.core.streams import stream

_HIDDEN_TEST_COMMAND: Final = f"{LOCAL_TESTS} -v test_hidden"
SETTINGS: Final = ("limit", "width", "depth", "batch", "tries", "pages", "ports", "lines")


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """A correct module, a text replacement (`right` to `wrong`) that plants a bug, and the module's tests.

    Attributes:
        name: The module's name.
        source: The correct source code.
        visible: The body of the one test that the agent sees, which passes even with the bug.
        hidden: The bodies of the hidden tests, by name.
    """

    name: str
    issue: str
    source: str
    right: str
    wrong: str
    visible: str
    hidden: dict[str, str]


BUGS: Final = (
    PlantedBug(
        "intervals",
        "merge([(1, 2), (2, 3)]) returns both intervals. Intervals that touch must become one.",
        '''"""Closed intervals of numbers."""


def merge(intervals):
    """The same points in as few intervals as possible, in order."""
    merged = []
    for first, last in sorted(intervals):
        if merged and first <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return merged
''',
        "first <= merged[-1][1]",
        "first < merged[-1][1]",
        "self.assertEqual(intervals.merge([(3, 5), (1, 4)]), [(1, 5)])",
        {
            "test_touching": "self.assertEqual(intervals.merge([(1, 2), (2, 3)]), [(1, 3)])",
            "test_apart": "self.assertEqual(intervals.merge([(4, 5), (1, 2)]), [(1, 2), (4, 5)])",
        },
    ),
    PlantedBug(
        "search",
        "find never returns when the number is larger than all others in the list. It should return -1.",
        '''"""Looking things up in sorted lists."""


def find(numbers, wanted):
    """Index of `wanted`, -1 if it is not there."""
    low, high = 0, len(numbers)
    while low < high:
        middle = (low + high) // 2
        if numbers[middle] < wanted:
            low = middle + 1
        else:
            high = middle
    return low if low < len(numbers) and numbers[low] == wanted else -1
''',
        "low = middle + 1",
        "low = middle",
        "self.assertEqual(search.find([1, 3, 5], 1), 0)",
        {
            "test_found": "self.assertEqual(search.find([1, 3, 5], 1), 0)",
            "test_too_large": "self.assertEqual(search.find([1, 3, 5], 9), -1)",
        },
    ),
    PlantedBug(
        "roman",
        "to_roman(4) is IIII. It should be IV, and the same goes for 9, 40, 90, 400 and 900.",
        '''"""Roman numerals."""

PARTS = (
    (1000, "M"), (900, "CM"), (500, "D"), (400, "CD"), (100, "C"), (90, "XC"),
    (50, "L"), (40, "XL"), (10, "X"), (9, "IX"), (5, "V"), (4, "IV"), (1, "I"),
)


def to_roman(number):
    """Such as XIV for 14."""
    text = ""
    for value, letters in PARTS:
        count, number = divmod(number, value)
        text += letters * count
    return text
''',
        "for value, letters in PARTS:",
        "for value, letters in PARTS[::2]:",
        'self.assertEqual(roman.to_roman(16), "XVI")',
        {
            "test_subtracted": 'self.assertEqual(roman.to_roman(1994), "MCMXCIV")',
            "test_added": 'self.assertEqual(roman.to_roman(2023), "MMXXIII")',
        },
    ),
    PlantedBug(
        "cache",
        "The cache throws away what was used a moment ago. It must throw away what was not used for longest.",
        '''"""A cache of limited size."""

from collections import OrderedDict


class Cache:
    """Keeps the `size` values that were used last."""

    def __init__(self, size):
        self.size = size
        self.values = OrderedDict()

    def put(self, key, value):
        self.values[key] = value
        self.values.move_to_end(key)
        while len(self.values) > self.size:
            self.values.popitem(last=False)

    def get(self, key):
        """None where it is not kept."""
        if key in self.values:
            self.values.move_to_end(key)
        return self.values.get(key)
''',
        """        if key in self.values:
            self.values.move_to_end(key)
        return""",
        "        return",
        'c = cache.Cache(1); c.put("a", 1); c.put("b", 2); self.assertEqual((c.get("a"), c.get("b")), (None, 2))',
        {
            "test_used_is_kept": 'c = cache.Cache(2); c.put("a", 1); c.put("b", 2); c.get("a"); c.put("c", 3); '
            'self.assertEqual((c.get("a"), c.get("b")), (1, None))',
            "test_size": "c = cache.Cache(2); [c.put(i, i) for i in range(9)]; self.assertEqual(len(c.values), 2)",
        },
    ),
    PlantedBug(
        "basket",
        "A new basket already holds what was put into another one.",
        '''"""Shopping baskets."""


class Basket:
    """Holds items with their prices in cents."""

    def __init__(self, items=None):
        self.items = list(items or ())

    def add(self, name, cents):
        self.items.append((name, cents))

    def total(self):
        return sum(cents for _, cents in self.items)
''',
        """items=None):
        self.items = list(items or ())""",
        """items=[]):
        self.items = items""",
        'b = basket.Basket([("tea", 300)]); b.add("milk", 120); self.assertEqual(b.total(), 420)',
        {
            "test_new_is_empty": 'basket.Basket().add("tea", 300); self.assertEqual(basket.Basket().total(), 0)',
            "test_given_is_left": 'own = []; basket.Basket(own).add("tea", 300); self.assertEqual(own, [])',
        },
    ),
    PlantedBug(
        "calendar_days",
        "is_leap(1900) is true, but 1900 was no leap year: of full centuries only every fourth is one.",
        '''"""Days of the Gregorian calendar."""


def is_leap(year):
    """Whether the year has 366 days."""
    return year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
''',
        "year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)",
        "year % 4 == 0",
        "self.assertTrue(calendar_days.is_leap(2024))",
        {
            "test_century": "self.assertFalse(calendar_days.is_leap(1900))",
            "test_fourth_century": "self.assertTrue(calendar_days.is_leap(2000))",
        },
    ),
    PlantedBug(
        "slugs",
        "slug('  Hello, World! ') is '-hello-world-'. There must be no dash at either end.",
        '''"""Names for addresses of pages."""

import re


def slug(title):
    """Lower-case letters and digits, and single dashes between them."""
    return re.sub(r"[^a-z0-9]+", "-", title.lower()).strip("-")
''',
        '.strip("-")',
        "",
        'self.assertEqual(slugs.slug("Two words"), "two-words")',
        {
            "test_ends": 'self.assertEqual(slugs.slug("  Hello, World! "), "hello-world")',
            "test_nothing": 'self.assertEqual(slugs.slug("!?"), "")',
        },
    ),
    PlantedBug(
        "matrix",
        "transpose fails with an IndexError for a matrix that is not square.",
        '''"""Matrices as lists of rows."""


def transpose(rows):
    """Columns as rows."""
    return [[row[i] for row in rows] for i in range(len(rows[0]))] if rows else []
''',
        "range(len(rows[0]))",
        "range(len(rows))",
        "self.assertEqual(matrix.transpose([[1, 2], [3, 4]]), [[1, 3], [2, 4]])",
        {
            "test_tall": "self.assertEqual(matrix.transpose([[1], [2], [3]]), [[1, 2, 3]])",
            "test_wide": "self.assertEqual(matrix.transpose([[1, 2, 3]]), [[1], [2], [3]])",
        },
    ),
    PlantedBug(
        "averages",
        "moving([1, 2, 3], 3) is empty, but there is one full window, so it should be [2.0].",
        '''"""Averages of series."""


def moving(numbers, width):
    """Means of all full windows of `width` numbers."""
    return [sum(numbers[i : i + width]) / width for i in range(len(numbers) - width + 1)]
''',
        "len(numbers) - width + 1",
        "len(numbers) - width",
        "self.assertEqual(averages.moving([1, 3, 5], 2)[0], 2)",
        {
            "test_one_window": "self.assertEqual(averages.moving([1, 2, 3], 3), [2.0])",
            "test_too_short": "self.assertEqual(averages.moving([1], 3), [])",
        },
    ),
    PlantedBug(
        "words",
        "count('a b  c') is 4. Several blanks in a row are still one gap between two words.",
        '''"""Counting in texts."""


def count(text):
    """Number of words."""
    return len(text.split())
''',
        "text.split()",
        'text.split(" ")',
        'self.assertEqual(words.count("one two"), 2)',
        {
            "test_gaps": 'self.assertEqual(words.count("a b  c"), 3)',
            "test_empty": 'self.assertEqual(words.count(""), 0)',
        },
    ),
)


def tiny_tasks(kind: TinyKind, number: int, seed: int) -> tuple[RepairTask, ...]:
    """Generate `number` synthetic repair tasks. The `programs` kind cycles through the entries of `BUGS`."""
    rng = stream(seed, "repos.tiny")
    return tuple(islice(_programs(rng) if kind == "programs" else _digits(rng), number))


def _programs(rng: np.random.Generator) -> Iterator[RepairTask]:
    while True:
        for i in rng.permutation(len(BUGS)):
            yield _program_task(BUGS[i])


def _program_task(bug: PlantedBug) -> RepairTask:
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
    return RepairTask(issue, expected, "", Files(texts), hidden, hidden_test_command=_HIDDEN_TEST_COMMAND)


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
