"""Seeded fault injection: replica crashes, stragglers, and slow or hanging tool calls.

Each kind of fault has its own random generator, seeded per run, replica or batch of trajectories. Enabling one kind
therefore changes no other draws, and variants with the same replicas and workload face the same faults.
"""

import numpy as np

from libra.core.ids import ReplicaId, ToolStatus
from libra.core.streams import stream
from sim.backend.config import FaultConfig, SlowToolConfig
from sim.backend.engines import SimEngines
from sim.backend.episodes import ChunkLists
from sim.engine.clock import Clock, to_ticks


class ToolFaults:
    """Injects slow and hanging tool calls into a workload's trajectories before they are simulated."""

    def __init__(self, config: SlowToolConfig, seed: int) -> None:
        self._config = config
        self._seed = seed

    def apply(self, columns: ChunkLists, first_trajectory_id: int) -> None:
        """Make randomly chosen tool calls slow or time out, by modifying the per-turn data `columns` in place.

        `first_trajectory_id` seeds the choice.
        """
        config = self._config
        if not config.fraction and not config.hang_fraction:
            return
        draws = stream(self._seed, "faults.tools", first_trajectory_id).random((2, len(columns.tool)))
        for row in np.flatnonzero(draws[0] < config.fraction).tolist():
            columns.tool_latency_s[row] *= config.slowdown
        for row in np.flatnonzero(draws[1] < config.hang_fraction).tolist():
            columns.tool_latency_s[row] = float("inf")
            columns.tool_status[row] = ToolStatus.TIMEOUT


class ReplicaFaults:
    """Injects replica crashes at random times, and slows down randomly chosen replicas."""

    def __init__(self, clock: Clock, config: FaultConfig, seed: int, engines: SimEngines) -> None:
        self._clock = clock
        self._config = config
        self._seed = seed
        self._engines = engines

    def schedule(self) -> None:
        """Schedule all replica faults. Call this once, before the run starts."""
        loss = self._config.replica_loss
        if loss.mean_time_between_losses_s > 0:
            for replica_id in self._engines.replicas:
                self._plan_losses(replica_id)
            self._engines.on_new = self._plan_losses
        straggler = self._config.straggler
        if straggler.fraction > 0:
            ids = list(self._engines.replicas)
            count = straggler.num_slow(len(ids))
            for i in stream(self._seed, "faults.straggler").permutation(len(ids))[:count].tolist():
                self._schedule_slowdown(ids[i], straggler.start_s, slow=True)
                if straggler.end_s > straggler.start_s:
                    self._schedule_slowdown(ids[i], straggler.end_s, slow=False)

    def _plan_losses(self, replica_id: ReplicaId) -> None:
        self._schedule_loss(replica_id, stream(self._seed, "faults.replica_loss", replica_id))

    def _schedule_loss(self, replica_id: ReplicaId, rng: np.random.Generator) -> None:
        loss = self._config.replica_loss

        def strike() -> None:
            self._engines.lose(replica_id, to_ticks(loss.detection_delay_s))
            self._schedule_loss(replica_id, rng)

        self._clock.call_later(max(1, to_ticks(rng.exponential(loss.mean_time_between_losses_s))), strike)

    def _schedule_slowdown(self, replica_id: ReplicaId, at_s: float, *, slow: bool) -> None:
        self._clock.call_later(to_ticks(at_s), lambda: self._engines.set_slow(replica_id, slow))
