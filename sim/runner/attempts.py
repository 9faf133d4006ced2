"""What the attempts of a real run (`libra.system.attempts`) amount to."""

from pathlib import Path

import pandas as pd

from libra.core.events import RunStarted
from libra.core.ids import Place
from libra.record.reader import Run
from libra.record.results._attempts import attempts_of as attempts_of
from libra.record.results._attempts import last_attempt as last_attempt
from libra.system.attempts import ATTEMPTS as ATTEMPTS  # released under this module
from libra.system.attempts import RUN_FILE as RUN_FILE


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
