"""Lower bounds on the rollout makespan that any scheduling policy could achieve on the same replicas.

The bounds are pure functions of the workload's columns and the replicas' cost tables. README.md here has the
proofs.
"""

from sim.backend.bounds.makespan import Done, Samples, makespan_bounds, most_at_once
from sim.backend.bounds.work import WorkColumns

__all__ = ["Done", "Samples", "WorkColumns", "makespan_bounds", "most_at_once"]
