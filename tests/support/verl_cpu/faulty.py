"""Routers that misbehave in a verl job."""

import time
from dataclasses import dataclass

from libra import api


@dataclass(frozen=True)
class Config:
    fault: str = "none"
    after: int = 0
    chunk: int = 8
    version: int = 0


class Faulty:
    """Routes in chunks, and shows its fault once it has submitted `after` requests and `version` serves."""

    def __init__(self, config: Config, rng):
        self.config, self.num_submitted = config, 0
        self.placement = api.Placement(self.choose, max_tokens=config.chunk)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        is_due = self.num_submitted >= self.config.after and view.serving_version >= self.config.version
        fault = self.config.fault if is_due else "none"
        if fault == "raises":
            raise ZeroDivisionError("on purpose")
        if fault == "hangs":
            time.sleep(3600)
        if fault == "holds" or not (least := view.least_turns()):
            return None
        if fault == "copies":
            return api.MigrateTrajectory(trajectory.trajectory_id, least[0], (least[0] + 1) % 2, "a copy")
        self.num_submitted += 1
        return (99 if fault == "no_such_replica" else least[0]), "fewest requests"
