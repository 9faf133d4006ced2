# pandas and pyarrow ship no types: what comes out of them is unknown to the type checker in this file.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false
"""The steps of a verl job, as its record shows them. It has no train steps, only the weights that each sample met."""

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
    """A value for each step. began_s: its first request. ended_s: the end of its last one.

    sizes: its finished rollouts. mean_tokens: of their whole sequences. most_in_flight, longest_tokens: of
    all steps.
    """

    began_s: Floats
    ended_s: Floats
    sizes: Floats
    mean_tokens: Floats
    most_in_flight: int
    longest_tokens: int

    @property
    def gaps_s(self) -> Floats:
        """The time from each step's rollout to the next, in which a synchronous job trains."""
        return self.began_s[1:] - self.ended_s[:-1]

    @property
    def steps_s(self) -> Floats:
        """The whole time of each step but the last."""
        return np.diff(self.began_s)


def steps_of(record: Path) -> Steps:
    """Return the steps of a record, by the weights that finished each group. Raises UserError.

    A last step that the job did not complete is left out, unless it is the only one.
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
