"""The `oracle` router, a simulator-only baseline that knows every trajectory's true length."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event, TurnFinished
from libra.core.ports import Foresight
from libra.core.views import ClusterView, TrajectoryView
from libra.cost.kv_transfer import MigrationCost
from libra.cost.serving.step_time import ReplicaCost
from libra.policies.routing.cache_moves import CacheMoves
from libra.policies.routing.finish_time import FinishTimes
from libra.policies.routing.replica_loads import Floats
from libra.policies.routing.soonest_finish import SoonestFinish, TurnMoves


@dataclass(frozen=True, slots=True)
class OracleConfig:
    """Settings of the `oracle` router."""

    scheduler_type: Literal["oracle"] = "oracle"
    backlog_power: float = 1.0
    """The exponent on finish times in the routing objective while trajectories are waiting to start."""
    power: float = 1.5
    """The exponent on finish times once no trajectory is waiting to start. Higher values favour long trajectories."""
    care: float = 1.0
    """The weight of the delay that a placement causes to the replica's other trajectories. 0 ignores it."""
    min_gain: float = 0.05
    """The minimum gain for a migration between turns, as a fraction of the cost of staying."""
    turn_moves: int = 4
    """The maximum mid-turn migrations per metrics poll. Moves to a new replica are exempt, but 0 disables all."""
    turn_min_gain: float = 0.2
    """The minimum gain for a mid-turn migration, as a fraction of the cost of staying."""

    def __post_init__(self) -> None:
        if min(self.power, self.backlog_power) < 1 or self.care < 0 or self.turn_moves < 0:
            raise ValueError(
                "power and backlog_power must be 1 or more, care and turn_moves 0 or more, got "
                f"power={self.power}, backlog_power={self.backlog_power}, care={self.care}, "
                f"turn_moves={self.turn_moves}"
            )
        if not (0 <= self.min_gain < 1 and 0 <= self.turn_min_gain < 1):
            raise ValueError(
                f"min_gain and turn_min_gain must lie in [0, 1), got min_gain={self.min_gain}, "
                f"turn_min_gain={self.turn_min_gain}"
            )


class Oracle:
    """Routes like `cmlfq_cost`, but with true trajectory lengths, which only the simulator knows.

    It shows what true lengths add to that heuristic, which is sometimes nothing: other routers can beat it.
    It does not foresee arrivals, tool calls or new replicas, so it is not a bound. For bounds, see
    docs/how-to/comparing.md.

    It minimizes the sum of finish times, each raised to an exponent. While trajectories wait to start,
    `backlog_power` applies, to free capacity early. Afterwards the longest trajectories determine the end
    time, so `power` applies, which favours them. A higher exponent helps here because the lengths are exact,
    whereas it hurts with estimated ones.
    """

    def __init__(
        self,
        config: OracleConfig,
        rng: np.random.Generator,
        *,
        costs: Mapping[int, ReplicaCost],
        foresight: Foresight,
        kv_copies: MigrationCost | None = None,
    ) -> None:
        self._foresight = foresight
        self._config = config
        self._finish = finish = FinishTimes(
            costs, power=config.power, care=config.care, min_gain=config.min_gain
        )
        moves = None
        if kv_copies is not None:
            moves = CacheMoves(
                finish,
                kv_copies,
                lambda trajectory: self._remaining_tokens(trajectory, 0.0),
                self._outlasting,
            )
        turn_moves = TurnMoves(config.turn_moves, config.turn_min_gain)
        self._router = SoonestFinish(finish, self._remaining_tokens, turn_moves, moves=moves)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Assign ready turns to replicas, and migrate some running turns on a metrics poll."""
        config = self._config
        self._finish.loads.weigh_by(config.backlog_power if view.backlog else config.power)
        return self._router.on_event(now, event, view)

    def _remaining_tokens(self, trajectory: TrajectoryView, done_tokens: float) -> float:
        lengths = self._foresight.output_tokens(trajectory.trajectory_id)
        return sum(lengths) - trajectory.output_tokens - done_tokens

    def _outlasting(self, event: TurnFinished, work_s: Floats) -> Floats:
        waits_s = self._foresight.tool_latency_s(event.trajectory_id)
        return np.maximum(work_s - waits_s[event.turn], 0.0) if event.turn < len(waits_s) else work_s
