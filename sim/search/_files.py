"""Writes a search's experiment files and `search.json`, and never over a file of the user."""

import json
from collections.abc import Collection
from itertools import count
from pathlib import Path
from typing import Any, Final

from libra.config._completion.planned_file import planned_experiment, standing_alone
from libra.config._reading.moved import with_origin
from libra.config._sampling import sample_trace
from libra.config._sources.arguments import say
from libra.config.policies._earlier_rules import keep_earlier_rules
from libra.config.policies._snapshots import move_to_files, spare_copies
from libra.core._parts import ANOTHER_OUT
from libra.core.errors import UserError
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.system import atomic
from sim.results._writing import write_whole
from sim.search._report import rates_of
from sim.search._result import RESULT_FILE, TRIALS
from sim.search.halving import Standings
from sim.search.setups import Setup
from sim.search.space import Space
from sim.sweeps._identity import began_in_file_order, began_under_earlier_rules

_HEADER: Final = "# Written by `python -m sim search`"


def check_outputs(directory: Path, experiment: Path, names: Collection[str]) -> None:
    """Refuse to replace the input, or a file that no search wrote. names: of the experiment files."""
    if directory.exists() and not directory.is_dir():
        raise UserError("is not a folder", place=directory, fix=ANOTHER_OUT)
    if experiment.resolve() in [(directory / name).resolve() for name in names]:
        raise UserError(f"{experiment}: the search would replace its own input", fix=ANOTHER_OUT)
    for name, mark in (*((name, _HEADER) for name in names), (RESULT_FILE, '"ranking"')):
        path = directory / name
        if path.exists() and not (path.is_file() and mark.encode() in path.read_bytes()):
            raise UserError(
                "exists and was not written by a search", place=path, fix=("move it, or ", ANOTHER_OUT)
            )


def _write_beside_earlier(path: Path, text: str) -> None:
    """The user may have edited the file that is there, so one that differs is kept under a free name."""
    if path.exists() and path.read_bytes() != text.encode():
        kept = next(each for n in count(1) if not (each := path.with_stem(f"{path.stem}.{n}")).exists())
        path.rename(kept)
        say([f"note: the earlier {path.name} differs from the new one, and is kept as {kept}"])
    write_whole(path, text)


def write_setup(file: Path, space: Space, setup: Setup) -> None:
    """Write the experiment with this setup."""
    directory = file.parent
    original = space.document.copy()
    if not began_in_file_order(directory / TRIALS):
        sample_trace(original)
    if began_under_earlier_rules(directory / TRIALS):
        keep_earlier_rules(original)
    saved = move_to_files(original, directory, by_hash=True)
    copies, spares = spare_copies(standing_alone(original.copy()))
    for name, pickled in (spares | saved).items():
        atomic.write_file(directory / name, pickled)
    body = planned_experiment(original, setup.plan, space.settings(setup)).partition("\n")[2]
    _write_beside_earlier(file, with_origin(f"{_HEADER}: {setup}.\n{body}", directory, copies))


def write_result(directory: Path, space: Space, standings: Standings, confirmation: dict[str, Any]) -> None:
    """Write the ranking and the confirmation."""
    rows = [
        {
            "setup": str(setup),
            "settings": space.settings(setup),
            "tokens_per_s": rates_of(standings, setup),
            "error": standings.measured[setup][-1].error,
        }
        for setup in dict.fromkeys([*standings.ranking(), *standings.measured])
    ]
    content = {VERSION_KEY: OUTPUT_VERSION, "confirmation": confirmation, "ranking": rows}
    write_whole(directory / RESULT_FILE, json.dumps(content, indent=2, allow_nan=False) + "\n")
