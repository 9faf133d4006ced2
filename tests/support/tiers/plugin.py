"""The pytest plugin that selects a tier of the tests, as CONTRIBUTING.md describes."""

import re
import subprocess
from pathlib import Path, PurePosixPath

from tests.support.tiers.table import ROOT, SLICES, UNTRIED, file_of, name_of, read_costs, seconds_by_file

CHANGED_S = 300
"""The most that a run of one slice spends on other slices' tests of the folders that changed last."""


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["quick", "rest"], help="run only this tier; see CONTRIBUTING.md")
    parser.addoption("--slice", choices=SLICES, help="leave out the tests of the other slices")
    parser.addoption("--record-costs", metavar="FOLDER", help="record each test's cost and lines there")


def pytest_configure(config):
    if folder := config.getoption("record_costs"):
        from tests.support.tiers.recording import Recorder

        config.pluginmanager.register(Recorder(Path(folder).resolve()))


def tier_of(item, rows):
    """Return the tier or slice. A test without a row is cheap or new, and runs in every CI run."""
    if item.get_closest_marker("essential"):
        return "quick"
    if item.get_closest_marker("always"):
        return "always"
    if row := rows.get(name_of(item.nodeid)):
        return row.tier
    return "always" if item.get_closest_marker("real") or item.get_closest_marker("installs") else "quick"


def changed_folders(root=ROOT):
    """Return the folders of the Python files that the last 50 commits changed, starting with the newest."""
    log = ["git", "log", "-50", "--name-only", "--format=", "--", "*.py"]
    files = subprocess.check_output(log, cwd=root, text=True).splitlines()
    return list(dict.fromkeys(PurePosixPath(each).parent for each in files))


def changed_files(rows, folders, root=ROOT):
    """Return the test files that lie in, mirror or import from one of `folders`, up to a cost of `CHANGED_S`."""
    file_s = {file: cost_s for file, cost_s in seconds_by_file(rows).items() if (root / file).exists()}
    texts = {file: (root / file).read_text("utf-8") for file in sorted(file_s, key=file_s.get)}
    chosen, left_s = [], CHANGED_S
    for folder in folders:
        imports = re.compile(rf"from {re.escape('.'.join(folder.parts))}(\.\w+)? import")
        for file, text in texts.items():
            is_near = PurePosixPath(file).parent in (folder, "tests/unit" / folder) or imports.search(text)
            if is_near and file not in chosen and file_s[file] <= left_s:
                chosen.append(file)
                left_s -= file_s[file]
    return chosen


def pytest_ignore_collect(collection_path, config):
    """Spare the quick tier the imports of real files in which it has no test."""
    is_real_file = collection_path.is_relative_to(ROOT / "tests/real") and collection_path.match("test_*.py")
    if config.getoption("tier") != "quick" or not is_real_file:
        return None
    quick = {ROOT / file_of(test) for test, row in read_costs().items() if row.tier == "quick"}
    return None if collection_path in quick or "mark.essential" in collection_path.read_text() else True


def pytest_collection_modifyitems(config, items):
    rows, tier, number = read_costs(), config.getoption("tier"), config.getoption("slice")
    wanted = {"quick": {"quick"}, "rest": {"always", *SLICES}, None: {"quick", "always", *SLICES, UNTRIED}}[
        tier
    ]
    others = set(SLICES) - {number} if number else set()
    in_others = {test: row for test, row in rows.items() if row.tier in others}
    changed = changed_files(in_others, changed_folders()) if number else []

    def is_selected(item):
        own = tier_of(item, rows)
        return own in wanted and (own not in others or file_of(item.nodeid) in changed)

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = sorted(filter(is_selected, items), key=lambda item: file_of(item.nodeid) not in changed)
