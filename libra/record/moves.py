# pyright: standard
"""Finds the turns at which trajectories switched replicas, and the policy's reason for each."""

from typing import Final

from libra.record.frames import Frame

_CAUSES: Final = ["AbortTurn", "EvictTrajectory", "MigrateTrajectory"]
_COLUMNS: Final = ["t_s", "trajectory_id", "source", "target", "policy", "reason"]
MOVE_COLUMNS: Final = ["type", "replica_id", *_COLUMNS]
"""The columns of `actions` that `moves` reads."""


def moves(actions: Frame) -> Frame:
    """Return a row for each turn submitted to a different replica than its trajectory's previous turn.

    If an abort, eviction or migration action directly preceded the submission, the row has that action's
    policy and reason. Otherwise it has the submission's.
    """
    steering = actions.loc[actions["type"].isin(["SubmitTurn", *_CAUSES]), MOVE_COLUMNS]
    steering = steering.astype({"type": object, "policy": object, "reason": object})
    before = steering.groupby("trajectory_id")[["type", "policy", "reason"]].shift()
    has_cause = before["type"].isin(_CAUSES)
    steering.loc[has_cause, ["policy", "reason"]] = before.loc[has_cause, ["policy", "reason"]]
    turns = steering[steering["type"] == "SubmitTurn"]
    turns = turns.assign(
        source=turns.groupby("trajectory_id")["replica_id"].shift(), target=turns["replica_id"]
    )
    moved = turns[(turns["source"] != turns["target"]).fillna(False)]
    return moved[_COLUMNS].fillna({"policy": "", "reason": ""}).reset_index(drop=True)
