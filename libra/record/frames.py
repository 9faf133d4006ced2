# pandas has no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Aggregates a run's tables into DataFrames of metrics by TP size, train step and time.

These pure functions take the derived tables of a `libra.record.reader.Run`. They serve reports and notebooks,
and are not used during a run.
"""

from typing import Any, Protocol, TypeAlias

import numpy as np
import pandas as pd

from libra.record._summary.changes import plan_changes
from libra.record._summary.metrics import SummaryBuilder, publication_s, tail_share
from libra.record.derived._waits import waits_of
from libra.record.derived.columns import Columns
from libra.record.schema import DERIVED

Frame: TypeAlias = Any
"""A pandas DataFrame, typed as `Any` because types inferred from pandas' source are useless unions."""


class Tables(Protocol):
    """The tables derived from a run's events, and the run's end time in seconds."""

    @property
    def end_s(self) -> float: ...
    @property
    def turns(self) -> Frame: ...
    @property
    def trajectories(self) -> Frame: ...
    @property
    def train_steps(self) -> Frame: ...
    @property
    def replicas(self) -> Frame: ...
    @property
    def migrations(self) -> Frame: ...
    @property
    def plans(self) -> Frame: ...
    @property
    def pools(self) -> Frame: ...


def frame_columns(name: str, frame: Frame) -> Columns:
    """Convert a table's DataFrame to the dict of numpy arrays that `SummaryBuilder` takes."""
    out: Columns = {}
    for column in DERIVED[name]:
        values: Any = frame[column.name]
        if column.python is str:
            out[column.name] = values.astype(object).to_numpy()
        elif column.python is int:
            out[column.name] = values.fillna(-1).to_numpy(dtype=np.int64)
        else:
            out[column.name] = values.to_numpy(dtype=np.float64)
    return out


def summary(tables: Tables) -> dict[str, float]:
    """Recompute a run's summary metrics from its tables.

    The result equals the recorded summary, except for values that the tables cannot supply. These are
    evaluation times and, for a simulation, the makespan lower bounds and the gain measured against separate
    baseline runs.
    """
    builder = SummaryBuilder()
    builder.add_turns(frame_columns("turns", tables.turns))
    builder.add_trajectories(frame_columns("trajectories", tables.trajectories))
    whole = ("train_steps", "replicas", "plans", "pools")
    builder.add_whole({name: frame_columns(name, getattr(tables, name)) for name in whole})
    builder.add_migrations(frame_columns("migrations", tables.migrations))
    return builder.result(tables.end_s)


def usage_by_tp(tables: Tables) -> pd.DataFrame:
    """Return the GPU time and utilization of rollout replicas, indexed by TP size.

    `num_replicas` counts all replicas of the run. `gpu_s` and `down_gpu_s` are their GPU-seconds while up and
    down. The busy, paused and idle shares are fractions of `gpu_s`.
    """
    frame = tables.replicas
    tp = frame["tp"]
    gpu_s: Frame = pd.DataFrame(
        {
            "tp": tp,
            "num_replicas": 1,
            "gpu_s": tp * (frame["busy_s"] + frame["paused_s"] + frame["idle_s"]),
            "down_gpu_s": tp * frame["down_s"],
            **{f"{part}_share": tp * frame[f"{part}_s"] for part in ("busy", "paused", "idle")},
        }
    )
    out = gpu_s.groupby("tp").sum()
    shares = [name for name in out.columns if name.endswith("_share")]
    out[shares] = out[shares].div(out["gpu_s"], axis=0)
    return out


def turns_by_tp(tables: Tables) -> pd.DataFrame:
    """Return turn counts, output tokens and latency statistics, indexed by TP size.

    Latency (p50, p95, p99), mean queueing time and mean TTFT are in seconds since the turn became ready to
    submit. A turn that moved between replicas counts toward the TP size that finished it, but its tokens
    count toward the TP size that generated them.
    """
    is_done = tables.turns["status"] == "finished"
    done = tables.turns[is_done]
    latency = done["finished_s"] - done["ready_s"]
    waits = waits_of(tables.turns)
    done = done.assign(queue_s=waits.queue_s, ttft_s=waits.first_token_s)
    rows = {
        "num_turns": is_done.groupby(tables.turns["tp"]).sum(),
        "output_tokens": tables.turns.groupby("tp")["output_tokens"].sum(),
        "queue_mean_s": done.groupby("tp")["queue_s"].mean(),
        "ttft_mean_s": done.groupby("tp")["ttft_s"].mean(),
    }
    for percent in (50, 95, 99):
        rows[f"latency_p{percent}_s"] = latency.groupby(done["tp"]).quantile(percent / 100)
    return pd.DataFrame(rows)


def step_times(tables: Tables) -> pd.DataFrame:
    """Return a breakdown of each train step's duration, indexed by weight version.

    `step_s` is the sum of:

    - `rollout_wait_s`: Waiting for trajectories.
    - `publish_s`: Publishing the previous step's weights.
    - `resize_s`: Changing the trainer's parallel layout (absent if it never changed).
    - `train_s`: Training.

    `sync_s`, the weight sync time, is not part of the sum. `tail_share` is the fraction of the batch's
    rollout time spent on its last 10 % of trajectories, or nan for an empty batch.
    """
    steps = tables.train_steps.set_index("version")
    publish_s = publication_s(frame_columns("train_steps", tables.train_steps))
    trajectories = tables.trajectories
    tails: dict[int, float] = {}
    consumed = trajectories[trajectories["train_step"].notna()]
    for version, group in consumed.groupby("train_step"):
        finished = group["finished_s"].to_numpy(dtype=np.float64)
        tails[int(version)] = tail_share(finished, float(group["started_s"].min()))
    resize_s, streamed_s = steps["resize_s"], steps["streamed_s"].fillna(0.0)
    return pd.DataFrame(
        {
            "step_s": steps["finished_s"].diff().fillna(steps["finished_s"]),
            "rollout_wait_s": steps["rollout_wait_s"] - streamed_s - publish_s - resize_s,
            "publish_s": publish_s,
            **({"resize_s": resize_s} if resize_s.any() else {}),
            "train_s": steps["finished_s"] - steps["started_s"] + streamed_s,
            "sync_s": steps["load_last_s"] - steps["publish_started_s"],
            "num_tokens": steps["num_tokens"],
            "staleness_mean": steps["staleness_mean"],
            "staleness_max": steps["staleness_max"],
            "tail_share": pd.Series(tails, dtype="float64").reindex(steps.index),
        }
    )


def plans_in_force(tables: Tables) -> pd.DataFrame:
    """Return the predicted and measured step time of each applied GPU allocation plan, by `plan_id`.

    The columns are `applied_s` (when the plan took effect), `reason`, `predicted_step_s`, and the count
    (`num_steps`) and mean duration (`step_s`, nan if none) of the train steps that began under it. The frame
    is empty if no plan was recorded.
    """
    plans = tables.plans[tables.plans["status"] == "applied"].set_index("plan_id")
    steps = tables.train_steps if len(plans) else tables.train_steps[:0]
    step_s = steps["finished_s"].diff().fillna(steps["finished_s"])
    place = np.searchsorted(plans["applied_s"], steps["started_s"], side="right") - 1
    under = step_s.groupby(plans.index.to_numpy()[place])
    return pd.DataFrame(
        {
            "applied_s": plans["applied_s"],
            "reason": plans["reason"],
            "predicted_step_s": plans["step_s"],
            "step_s": under.mean().reindex(plans.index),
            "num_steps": under.size().reindex(plans.index, fill_value=0),
        }
    )


def changes_of_plan(tables: Tables) -> pd.DataFrame:
    """Return the predicted and realized gain of each GPU allocation plan change, by `plan_id`.

    See `libra.record._summary.changes.plan_changes` for the columns. The frame is empty if the plan never
    changed.
    """
    names = ("plans", "train_steps", "pools")
    columns = plan_changes(*(frame_columns(name, getattr(tables, name)) for name in names))
    return pd.DataFrame(columns).set_index("plan_id")


def finished_over_time(tables: Tables) -> pd.DataFrame:
    """Return the cumulative fraction of finished trajectories (`finished_share`) by increasing `t_s`."""
    times = np.sort(tables.trajectories["finished_s"].dropna().to_numpy(dtype=np.float64))
    share = np.arange(1, len(times) + 1) / max(1, len(tables.trajectories))
    return pd.DataFrame({"t_s": times, "finished_share": share})
