"""The folder of a real run: every attempt at it is a run directory of its own, `attempts/001`, `attempts/002`, ..."""

from pathlib import Path

import pandas as pd

from libra.core.events import RunStarted
from libra.core.ids import Place
from libra.errors import UserError
from libra.record.reader import Run

ATTEMPTS = "attempts"
RUN_FILE = "run.json"


def attempts_of(directory: Path) -> list[Path]:
    """Recorded attempts of a real run, the first one first; none where the folder is no real run's.

    Raises UserError for a real run of which no attempt has been recorded yet.
    """
    if (directory / "manifest.json").is_file() or not (directory / ATTEMPTS).is_dir():
        return []
    found = [path.parent for path in (directory / ATTEMPTS).glob("[!.]*/manifest.json")]
    if not found and (directory / RUN_FILE).is_file():
        raise UserError(
            f"{directory / ATTEMPTS}: no attempt at this run has been recorded yet; wait for the run's end"
        )
    return sorted(found, key=lambda path: (len(path.name), path.name))  # 1000 comes after 999


def last_attempt(directory: Path) -> Path:
    """The last attempt where the folder is a real run's, else the folder itself. Raises UserError as above."""
    found = attempts_of(directory)
    return found[-1] if found else directory


def trained_trajectories(directory: Path) -> pd.DataFrame:
    """Rows of `trajectories` that led to a real run's last weights, over all attempts, with the column `attempt`.

    An attempt's own table also has the steps after its last checkpoint, which the next one made again; those are left
    out. Raises UserError.
    """
    parts: list[pd.DataFrame] = []
    resumed_at: int | None = None
    for path in reversed(attempts_of(directory) or [directory]):
        run = Run.open(path)
        first = next(run.steps(), None)
        if first is None or not isinstance(first.event, RunStarted):
            continue
        rows = run.trajectories.assign(attempt=path.name)
        if resumed_at is not None:
            # A checkpoint is written before the step's end is recorded, and the driver may have died in between.
            unfinished = first.event.version + len(run.train_steps) + 1
            rows.loc[rows.place == Place.TRAINING.value, "train_step"] = unfinished
            rows = rows.loc[rows.train_step <= resumed_at]
        parts.append(rows.dropna(subset="train_step"))
        resumed_at = first.event.version if resumed_at is None else min(resumed_at, first.event.version)
    return pd.concat(reversed(parts), ignore_index=True) if parts else pd.DataFrame()
