# pyright: standard
"""Extracts each train step's straggler, the replicas' weight loads and downtime, and counts of decisions."""

import numpy as np

from libra.record.frames import Frame

_STRAGGLER = ["trajectory_id", "prompt_id", "output_tokens", "num_turns", "started_s", "finished_s"]


def stragglers(trajectories: Frame, train_steps: Frame) -> Frame:
    """Return a row for each train step, describing the last trajectory of its batch to finish.

    `batch_started_s` is when the batch's first trajectory started, and `batch_p90_s` is when 90 % had
    finished. In a run without train steps, all finished trajectories form the batch of step 0.
    """
    finished = trajectories[trajectories["finished_s"].notna()]
    batches = finished[finished["place"] == "trained"] if len(train_steps) else finished.assign(train_step=0)
    by_step = batches.sort_values(["finished_s", "trajectory_id"]).groupby("train_step")
    rows = by_step[_STRAGGLER].last().rename_axis("step")
    rows["batch_started_s"] = by_step["started_s"].min()
    rows["batch_p90_s"] = by_step["finished_s"].quantile(0.9, interpolation="higher")
    rows["batch_median_tokens"] = by_step["output_tokens"].median()
    training = train_steps.set_index("version")[["started_s", "finished_s"]].add_prefix("train_")
    return rows.join(training)


def decisions(actions: Frame) -> Frame:
    """Count a run's scheduling actions by policy, type and logged reason.

    Reasons that differ only in their numbers are merged.
    """
    import pandas as pd

    columns = {
        "policy": actions.get("policy", pd.Series(index=actions.index, dtype=object)),
        "action": actions["type"],
        "reason": actions["reason"],
    }
    texts = pd.DataFrame(columns).astype(object).fillna("").astype(str)
    exact = texts.value_counts(sort=False).reset_index()
    exact["reason"] = without_numbers(exact["reason"])
    counts: Frame = exact.groupby(list(columns), as_index=False)["count"].sum()
    return counts.sort_values(["policy", "count"], ascending=[True, False], kind="stable", ignore_index=True)


def without_numbers(reasons: Frame) -> Frame:
    """Replace each number with `N` in the logged reasons for actions, so that similar reasons match."""
    return reasons.str.replace(r"(?<![A-Za-z_])\d+([.,]\d+)*", "N", regex=True)


def weight_loads(events: Frame) -> Frame:
    """Extract the replicas' weight loads from the event table, as `replica_id`, `started_s` and `finished_s`."""
    loads = events[events["type"] == "WeightsLoaded"]
    return loads[["replica_id", "started_s", "finished_s"]].astype(np.float64).reset_index(drop=True)


def outages(events: Frame) -> Frame:
    """Extract replica downtime from the event table, as `replica_id`, `started_s` and `finished_s`.

    An outage begins when a replica fails or stops, and lasts until it is ready again or the run ends.
    """
    import pandas as pd

    known = events[events["type"].isin(["ReplicaReady", "ReplicaLost", "ReplicaStopped"])]
    rows: list[tuple[float, float, float]] = []
    for replica_id, own in known.groupby("replica_id", sort=True):
        ends = [*own["t_s"].iloc[1:], float(events["t_s"].iloc[-1])]
        for kind, start_s, end_s in zip(own["type"], own["t_s"], ends, strict=True):
            if kind != "ReplicaReady":
                rows.append((float(replica_id), float(start_s), float(end_s)))
    return pd.DataFrame(rows, columns=["replica_id", "started_s", "finished_s"], dtype=np.float64)
