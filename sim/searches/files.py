"""Writes a search's experiment files and `search.json`, and clears away earlier ones, sparing the user's files."""

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import yaml

from libra.config.reading.locating import with_origin
from libra.core.errors import ANOTHER_OUT, UserError
from libra.job.planned_file import dumped, planned_experiment, standing_alone
from libra.job.policies.snapshots import move_to_files, spare_copies
from libra.record.directory import move, remove, report_files
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.system import atomic
from libra.system.outputs import is_unedited, keep_numbered, refuse_inputs, write_own_file
from sim.searches.halving import Standings
from sim.searches.result import RESULT_FILE
from sim.searches.setups import GivenSetup, Setup, with_settings
from sim.searches.space import Space
from sim.sweeps.stored import readable_object

_HEADER: Final = "# Written by `python -m sim search`"


def check_outputs(directory: Path, experiment: Path, names: Collection[str]) -> None:
    """Raise UserError if the search would overwrite its input, a newer Libra's result or a foreign file.

    Args:
        names: The experiment files that the search will write.
    """
    if directory.exists() and not directory.is_dir():
        raise UserError("is not a folder", place=directory, fix=ANOTHER_OUT)
    refuse_inputs((directory / name for name in names), [experiment])
    readable_object(directory / RESULT_FILE, OUTPUT_VERSION)
    for path in (directory / name for name in (*names, RESULT_FILE)):
        if path.exists() and not _is_from_search(path):
            raise UserError(
                "exists and was not written by a search", place=path, fix=("move it, or ", ANOTHER_OUT)
            )


def _is_from_search(path: Path) -> bool:
    """Return whether a search wrote this file, which may have been truncated or edited since."""
    if not path.is_file():
        return False
    content = path.read_bytes()
    marks = (b'"ranking"', b'"confirmation"') if path.name == RESULT_FILE else (_HEADER.encode(),)
    return not content or any(mark in content for mark in marks)


def _write_with_backup(path: Path, text: str) -> None:
    """Write an experiment file. An existing file with other settings is renamed, since a run may be using it."""
    if is_unedited(path) and yaml.safe_load(path.read_bytes()) != yaml.safe_load(text):
        keep_numbered(path, why="differs from the new one")
    write_own_file(path, text)


def remove_earlier(directory: Path, names: Collection[str], experiment: Path) -> None:
    """Delete a previous search's report and the experiment files in `names` that it wrote.

    A file that may have been edited since is renamed instead.

    Args:
        experiment: The new search's input, which is never deleted.
    """
    remove(report_files(directory), directory)
    for path in (directory / name for name in names):
        if _is_from_search(path) and path.resolve() != experiment.resolve():
            if is_unedited(path):
                path.unlink()
            else:
                keep_numbered(path)


def archive_earlier(directory: Path, names: Collection[str], experiment: Path, archive: Path) -> None:
    """Move a previous search's result, its report and its experiment files in `names` to `archive`.

    Args:
        experiment: The new search's input, which stays.
    """
    paths = (directory / name for name in (*names, RESULT_FILE))
    written = [path for path in paths if _is_from_search(path) and path.resolve() != experiment.resolve()]
    move([*written, *report_files(directory)], directory, archive)


def write_setup(file: Path, space: Space, setup: Setup) -> None:
    """Write an experiment config file with the setup applied."""
    directory = file.parent
    original = space.document.copy()
    saved = move_to_files(original, directory, by_hash=True)
    copies, spares = spare_copies(standing_alone(original.copy()))
    for name, pickled in (spares | saved).items():
        atomic.write_file(directory / name, pickled)
    if isinstance(setup, GivenSetup):
        body = dumped(standing_alone(with_settings(original, space.settings(setup))))
    else:
        body = planned_experiment(original, setup.plan, space.settings(setup)).partition("\n")[2]
    _write_with_backup(file, with_origin(f"{_HEADER}: {setup}.\n{body}", directory, copies))


def write_result(
    directory: Path, space: Space, standings: Standings[Setup], confirmation: dict[str, Any], winner: Setup
) -> None:
    """Write `search.json` with the setup ranking and the results on held-out seeds.

    Args:
        winner: The setup to list first. It has no round results if it is the user's original setup.
    """
    rows = [
        {
            "setup": str(setup),
            "settings": space.settings(setup),
            "tokens_per_s": standings.rates(setup) if setup in standings.measured else [],
            "error": standings.measured[setup][-1].error if setup in standings.measured else "",
        }
        for setup in dict.fromkeys([winner, *standings.ranking(), *standings.measured])
    ]
    content = {VERSION_KEY: OUTPUT_VERSION, "confirmation": confirmation, "ranking": rows}
    write_own_file(directory / RESULT_FILE, json.dumps(content, indent=2, allow_nan=False) + "\n")
