"""Lower bounds on the rollout makespan that any policy could achieve on the same replicas.

The bounds are pure functions of the workload's columns and the replicas' cost tables. README.md here has the
proofs.
"""

from sim.model.bounds._schedule import Samples
from sim.model.bounds.makespan import Done, makespan_bounds, most_at_once
from sim.model.bounds.work import WorkColumns

__all__ = ["Done", "Samples", "WorkColumns", "makespan_bounds", "most_at_once"]
