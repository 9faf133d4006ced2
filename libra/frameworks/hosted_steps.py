# pandas and pyarrow ship no type stubs, so their return types are unknown in this file.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false
"""Reconstruction of a verl job's training steps from its run record.

The record contains no train steps, only the weight versions that each sample used.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow.parquet as pq

from libra.core.errors import UserError

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Steps:
    """The rollout statistics of a recorded verl job, with one array element per step.

    Attributes:
        began_s: When the step's first request started.
        ended_s: When its last request finished.
        sizes: The number of finished rollouts.
        mean_tokens: Their mean total sequence length.
        most_in_flight: The peak concurrency over all steps.
        longest_tokens: The longest sequence over all steps.
    """

    began_s: Floats
    ended_s: Floats
    sizes: Floats
    mean_tokens: Floats
    most_in_flight: int
    longest_tokens: int

    @property
    def gaps_s(self) -> Floats:
        """The time between consecutive rollout phases, during which a synchronous job trains."""
        return self.began_s[1:] - self.ended_s[:-1]

    @property
    def steps_s(self) -> Floats:
        """The total duration of each step except the last."""
        return np.diff(self.began_s)


def steps_of(record: Path) -> Steps:
    """Reconstruct a recorded verl job's training steps from its rollouts.

    A prompt's rollouts all count toward the step of the newest weight version that any of them used. An
    incomplete last step is dropped, unless it is the only one.

    Raises:
        UserError: If the record is unreadable or no trajectory finished.
    """
    rows = _read(
        record, "trajectories", ["trajectory_id", "group_id", "arrival_s", "finished_s", "version_last"]
    )
    turns = _read(
        record, "turns", ["trajectory_id", "submitted_s", "finished_s", "prompt_tokens", "output_tokens"]
    )
    turns["tokens"] = turns["prompt_tokens"] + turns["output_tokens"]
    by_rollout = turns.groupby("trajectory_id").agg(
        began_s=("submitted_s", "min"), ended_s=("finished_s", "max"), tokens=("tokens", "max")
    )
    rows = rows.join(by_rollout, on="trajectory_id")
    rows["step"] = rows.groupby("group_id")["version_last"].transform("max")
    finished = rows.dropna(subset=["finished_s", "step", "ended_s"])
    if finished.empty:
        raise UserError(f"{record}: no trajectory of this run finished; there is nothing to play")
    last = finished["step"].max()
    own = finished[finished["step"] == last]
    is_cut = rows["finished_s"].isna() & rows["began_s"].between(own["began_s"].min(), own["ended_s"].max())
    if is_cut.any() and finished["step"].min() < last:
        finished = finished[finished["step"] < last]
    steps = finished.groupby("step").agg(
        began_s=("began_s", "min"),
        ended_s=("ended_s", "max"),
        sizes=("tokens", "size"),
        tokens=("tokens", "mean"),
    )
    began_s, ended_s, sizes, mean_tokens = steps.to_numpy(np.float64).T
    return Steps(began_s, ended_s, sizes, mean_tokens, _most_in_flight(finished), int(rows["tokens"].max()))


def _read(record: Path, name: str, columns: list[str]) -> Any:
    path = record / f"{name}.parquet"
    try:
        return pq.read_table(path, columns=columns).to_pandas()
    except (OSError, ValueError, KeyError) as error:
        reason = str(error).splitlines()[0]
        raise UserError(f"{path}: cannot be read as a run's table ({reason}); run it again") from None


def _most_in_flight(rows: Any) -> int:
    began_s, ended_s = (np.sort(rows[name].to_numpy(np.float64)) for name in ("arrival_s", "finished_s"))
    ended = np.searchsorted(ended_s, began_s, side="left")
    return int((np.arange(1, len(rows) + 1) - ended).max())
