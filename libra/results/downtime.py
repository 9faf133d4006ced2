# pyright: standard
"""The intervals in which replicas load weights or are down, from a run's events."""

import numpy as np

from libra.record.frames import Frame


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
