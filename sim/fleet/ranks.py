"""Simulates how a shared GPU pool wakes a pipeline's rollout replicas and puts them to sleep.

- A replica that goes to sleep aborts its turns, which keep their tokens.
- A replica wakes with the latest weights, even if they were published while it was waking.
- Every operation completes exactly once.
"""

from libra.core.errors import UserError
from libra.core.ids import NO_ACTION, ReplicaId, WeightVersion
from libra.fleet.pipeline import MoveCosts
from libra.fleet.pipeline_loops import Ended
from sim.backend.engines import SimEngines
from sim.engine.clock import Clock, to_ticks


class TurnRanks:
    """A simulator of sleep and wake for a pipeline's rollout replicas (ranks).

    Args:
        load_s: The time to load weights. It is included in the wake time `costs.wake_s`, and comes last.
    """

    def __init__(self, clock: Clock, costs: MoveCosts, load_s: float) -> None:
        # Set before first use. The engines need `published`, so they are built later.
        self.engines: SimEngines
        self.published = WeightVersion(0)
        self._clock = clock
        self._costs = costs
        self._load_s = load_s
        self._waking: dict[int, Ended] = {}

    def boot(self) -> None:
        """Start all engines and immediately put them to sleep."""
        self.engines.boot()
        for replica_id in self.engines.replicas:
            self.engines.sleep(replica_id)

    def wake(self, rank: int, ended: Ended) -> None:
        """Wake a rollout replica, and call `ended` once it serves."""
        assert rank not in self._waking
        assert self.engines.replicas[ReplicaId(rank)].engine is None
        self._waking[rank] = ended
        memory_s = self._costs.wake_s - self._load_s
        self._clock.call_later(to_ticks(memory_s), lambda: self._load(rank, ended))

    def _load(self, rank: int, ended: Ended) -> None:
        """Load the latest weights into a waking replica, repeating if newer ones are published meanwhile."""
        version = self.published

        def read() -> None:
            if self._waking.get(rank) is not ended:
                return  # The replica was put to sleep meanwhile.
            if version < self.published:
                return self._load(rank, ended)
            del self._waking[rank]
            self.engines.bring_up(self.engines.replicas[ReplicaId(rank)], NO_ACTION)
            ended(None)

        self._clock.call_later(to_ticks(self._load_s), read)

    def sleep(self, rank: int, ended: Ended) -> None:
        """Put a rollout replica to sleep, and call `ended` once its GPUs are free.

        The replica may already be asleep. If it is still waking, the wake fails.
        """
        replica_id = ReplicaId(rank)
        waking = self._waking.pop(rank, None)
        if waking is not None:
            error = UserError(f"rank {rank} was put to sleep before it served")
            self._clock.call_later(0, lambda: waking(error))
        if self.engines.replicas[replica_id].engine is not None:
            self.engines.sleep(replica_id)
        self._clock.call_later(to_ticks(self._costs.sleep_s), lambda: ended(None))
