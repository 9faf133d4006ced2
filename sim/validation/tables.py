"""Helpers that convert a run record's tables into inputs for cost fitting."""

from typing import Any

import numpy as np
import pandas as pd

from libra.config.schema import ExperimentConfig
from libra.cost.serving.step_time import ReplicaCost
from libra.record.reader import Run
from libra.system.tables.names import value_at


def columns_of(frame: Any) -> dict[str, Any]:
    """Return a DataFrame's columns as arrays, converting numbers to floats since they may be missing."""
    return {
        name: frame[name].to_numpy(dtype=np.float64, na_value=np.nan)
        if frame[name].dtype.kind in "iuf"
        else frame[name].to_numpy(dtype=object)
        for name in frame.columns
    }


def turn_columns(run: Run) -> dict[str, Any]:
    """Return the run's turn table as arrays, adding estimated rows for turns still in flight at the end.

    Those turns were not recorded, but took part in the last engine steps. Each is assumed to resemble the
    previous turn on its replica.
    """
    turns: Any = run.turns
    actions: Any = run.actions
    events: Any = run.events
    asked = actions[(actions["type"] == "SubmitTurn") & ~actions["action_id"].isin(events["closes"])]
    left = pd.merge_asof(
        asked[["t_s", "replica_id"]].astype({"replica_id": np.int64}),
        turns.astype({"replica_id": np.int64}).sort_values("submitted_s"),
        left_on="t_s",
        right_on="submitted_s",
        by="replica_id",
    ).dropna(subset="first_token_s")
    for name in ("started_s", "first_token_s"):
        left[name] = np.minimum(left[name] + left["t_s"] - left["submitted_s"], run.end_s)
    ended, in_flight = map(columns_of, (turns, left.assign(finished_s=run.end_s, status="in flight")))
    return {name: np.concatenate([column, in_flight[name]]) for name, column in ended.items()}


def weighted_quantile(values: Any, weights: Any, share: float) -> float:
    """Return the smallest value with at least the fraction `share` of the total weight at or below it."""
    order = np.argsort(values)
    below = np.cumsum(weights[order])
    return float(values[order][np.searchsorted(below, share * below[-1])])


def replica_costs(experiment: ExperimentConfig, run: Run) -> dict[int, ReplicaCost]:
    """Return the experiment's rollout cost model for each TP size that the run used."""
    return experiment.rollout_costs(further=tuple(int(tp) for tp in run.turns["tp"].unique()))


def pauses_for_loads(run: Run) -> Any:
    """Return when each replica was paused to load weights, as a table indexed by action ID.

    The columns are `replica_id`, `started_s` and `finished_s`. A real engine stalls before its load starts,
    while it handles the pause request, so `started_s` includes an estimate of that time (except with direct
    weight sync).
    """
    events: Any = run.events
    actions: Any = run.actions
    loads = events[events["type"] == "WeightsLoaded"].set_index("closes")
    asked_s = actions[actions["type"] == "LoadWeights"].set_index("action_id")["t_s"]
    loads = loads.loc[loads.index.isin(asked_s.index), ["replica_id", "started_s", "finished_s"]]
    # The shortest wait before any load estimates the time to pause. With direct sync, every load may have
    # waited for the trainer instead.
    if len(loads) and value_at(run.config, "cost.sync.mode") != "direct":
        loads["started_s"] -= max(0.0, (loads["started_s"] - asked_s).min())
    return loads
