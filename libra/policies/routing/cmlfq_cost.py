"""The `cmlfq_cost` and `oracle` routers, which minimize finish times from predicted and from true lengths.

`cmlfq_cost` supplies estimated lengths and `oracle` true ones, so comparing them shows the value of knowing the
lengths. By default, they also differ in the exponent on finish times (`OracleConfig.power`).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, MigrateTrajectory
from libra.core.events import Event, MetricsSampled, ReplicaReady, TurnFinished
from libra.core.ids import Place, ReplicaId
from libra.core.ports import Foresight
from libra.core.ranges import at_least, not_negative, within
from libra.core.views import ClusterView, TrajectoryView
from libra.cost.kv_transfer import MigrationCost
from libra.cost.serving.step_time import ReplicaCost
from libra.policies.prediction.history import CompletedTrajectory, Histories
from libra.policies.prediction.predictor import GroupProgress, PredictorConfig, RemainingLengthPredictor
from libra.policies.prediction.tool_waits import ToolWaits
from libra.policies.routing.cache_moves import CacheMoves
from libra.policies.routing.cmlfq import check_shared_load
from libra.policies.routing.finish_time import Chosen, FinishTimes, PredictRemaining
from libra.policies.routing.placement import Placement
from libra.workloads.table import Floats


@dataclass(frozen=True, slots=True)
class CmlfqCostConfig:
    """Settings of the `cmlfq_cost` router."""

    scheduler_type: Literal["cmlfq_cost"] = "cmlfq_cost"
    cmlfq_use_prompt_id: bool = True
    """Use the prompt id to predict the remaining length."""
    cmlfq_use_turn: bool = True
    """Use the position in the trajectory to predict the remaining length."""
    cmlfq_use_tool: bool = True
    """Use the tool's name to predict the remaining length."""
    cmlfq_use_outcome: bool = True
    """Use the tool's success, failure or timeout to predict the remaining length."""
    cmlfq_use_payload: bool = True
    """Use the size of the tool's output to predict the remaining length."""
    cmlfq_cost_use_unfinished: bool = True
    """Also learn from unfinished trajectories, as censored observations."""
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """
    cmlfq_shared_load_dir: str = ""
    """The folder through which executors share their replica loads. A relative path is under the run's `logs/`."""
    cmlfq_shared_load_ttl_s: float = 60.0
    """The time after which another router's load report expires. It must be at least two heartbeats."""
    cmlfq_shared_load_heartbeat_s: float = 10.0
    """The interval between reads of the other routers' load reports. It must be at least 1 second."""
    cmlfq_cost_quantile: float | None = None
    """The quantile of the predicted remaining length to route by. Null uses the mean."""
    cmlfq_cost_care: float = 1.0
    """The weight of the delay that a placement causes to the replica's other trajectories. 0 ignores it."""
    cmlfq_cost_min_gain: float = 0.05
    """The minimum gain for a migration between turns, as a fraction of the cost of staying."""
    cmlfq_cost_turn_moves: int = 4
    """The maximum mid-turn migrations per metrics poll. Moves to a new replica are exempt, but 0 disables all."""
    cmlfq_cost_turn_min_gain: float = 0.2
    """The minimum gain for a mid-turn migration, as a fraction of the cost of staying."""
    cmlfq_cost_constant_tokens: float | None = None
    """Assume this remaining length for every trajectory instead of predicting it; a control for experiments."""

    def __post_init__(self) -> None:
        if self.cmlfq_cost_constant_tokens is not None:
            if not self.cmlfq_cost_constant_tokens >= 1:
                raise ValueError(
                    f"cmlfq_cost_constant_tokens must be at least 1, or null, got {self.cmlfq_cost_constant_tokens}"
                )
            if self.cmlfq_cost_quantile is not None:
                raise ValueError(
                    "cmlfq_cost_quantile has no effect beside cmlfq_cost_constant_tokens; remove one of them"
                )
        within(self, "(0, 1)", "cmlfq_cost_quantile")
        not_negative(self, "cmlfq_cost_care", "cmlfq_cost_turn_moves")
        within(self, "[0, 1)", "cmlfq_cost_min_gain", "cmlfq_cost_turn_min_gain")
        check_shared_load(self.cmlfq_shared_load_ttl_s, self.cmlfq_shared_load_heartbeat_s)


class CmlfqCost:
    """Predicts remaining lengths from tool results, and routes to minimize the total finish time.

    Like `cmlfq` (arXiv 2606.03077), it learns from each prompt's past tool results. It differs in three ways:

    - `cmlfq` predicts only if the mean and P90 of matching past trajectories fall in the same length bucket.
      This router uses the whole history, shrinking small samples towards larger ones
      (`libra.policies.prediction.predictor`), and the progress of the trajectory and its group.
    - It chooses the replica by modelling queueing, decoding under load and migration cost
      (`libra.policies.routing.finish_time`), not from a table of lengths and TP sizes.
    - A trajectory leaves a ready replica only for a gain above the migration cost. If engines can copy KV caches, a
      migration can overlap a tool call (`libra.policies.routing.cache_moves`).

    It needs no tuning per cluster: speeds come from the experiment's cost model, calibrated by measured
    turns.
    """

    def __init__(
        self,
        config: CmlfqCostConfig,
        rng: np.random.Generator,
        *,
        costs: Mapping[int, ReplicaCost],
        evidence: Sequence[CompletedTrajectory],
        kv_copies: MigrationCost | None = None,
    ) -> None:
        self._config = config
        self._histories = Histories()
        self._predictor = RemainingLengthPredictor(
            PredictorConfig(
                prompt_id=config.cmlfq_use_prompt_id,
                turn=config.cmlfq_use_turn,
                tool=config.cmlfq_use_tool,
                outcome=config.cmlfq_use_outcome,
                payload=config.cmlfq_use_payload,
            )
        )
        if evidence:
            self._predictor.learn_all(evidence)
        self._progress = GroupProgress(self._predictor)
        self._tool_waits = ToolWaits()
        finish = FinishTimes(
            costs, power=1.0, care=config.cmlfq_cost_care, min_gain=config.cmlfq_cost_min_gain
        )
        moves = None
        if kv_copies is not None:
            moves = CacheMoves(finish, kv_copies, self._remaining_after_tool, self._outlasting)
        self._router = SoonestFinish(
            finish,
            self._remaining_tokens,
            turn_moves=config.cmlfq_cost_turn_moves,
            turn_min_gain=config.cmlfq_cost_turn_min_gain,
            moves=moves,
            about="about ",
        )

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Update the length predictor, place ready turns, and migrate some running turns on a metrics poll."""
        completed = self._histories.on_event(event, view)
        if completed is not None:
            self._predictor.learn(completed)
        if isinstance(event, ev.ToolReturned):  # These are half of all events, so skip the other type checks.
            if self._router.moves is not None:
                self._tool_waits.learn(event.tool_name, event.latency_s)
        else:
            self._progress.on_event(event, view)
        return self._router.on_event(now, event, view)

    def _remaining_tokens(self, trajectory: TrajectoryView, done_tokens: float) -> float:
        """Predict the remaining output tokens of a trajectory that is `done_tokens` into its current turn."""
        return self._remaining_beyond(trajectory, trajectory.output_tokens, done_tokens)

    def _remaining_after_tool(self, trajectory: TrajectoryView) -> float:
        """Predict a trajectory's remaining output tokens as its tool call starts, before the result is known.

        The only new evidence is the length of the turn that just ended.
        """
        live = self._histories.of(trajectory.trajectory_id)
        before = live.returns[-1].output_tokens if live is not None and live.returns else 0
        return self._remaining_beyond(trajectory, before, float(trajectory.output_tokens - before))

    def _remaining_beyond(self, trajectory: TrajectoryView, output_tokens: int, done_tokens: float) -> float:
        """Predict how many more output tokens a trajectory will generate.

        Args:
            output_tokens: Its output up to some point at or after its last tool result.
            done_tokens: Its output since that point.
        """
        if self._config.cmlfq_cost_constant_tokens is not None:
            return self._config.cmlfq_cost_constant_tokens
        live = self._histories.of(trajectory.trajectory_id)
        prompt_tokens = trajectory.prompt_tokens if live is None else live.prompt_tokens
        returns = () if live is None else live.returns
        if self._config.cmlfq_cost_use_unfinished:
            remaining = self._progress.remaining(
                trajectory.trajectory_id,
                trajectory.prompt_id,
                prompt_tokens,
                output_tokens,
                returns,
                done_tokens,
            )
        else:
            remaining = self._predictor.remaining(trajectory.prompt_id, prompt_tokens, output_tokens, returns)
        quantile = self._config.cmlfq_cost_quantile
        if quantile is not None:
            return remaining.quantile(quantile) - done_tokens
        return remaining.mean_beyond(done_tokens)

    def _outlasting(self, event: ev.TurnFinished, work_s: Floats) -> Floats:
        return self._tool_waits.beyond(event.tool_name, work_s)


class SoonestFinish:
    """Routes each turn to the replica that minimizes the total predicted finish time of all trajectories.

    Each metrics poll may also migrate a few running turns. A newly started replica may take its whole share
    at once, in proportion to its GPUs, because turns piled up on the others while it was down.

    Args:
        remaining_of: Predicts a trajectory's remaining output tokens.
        turn_moves: The maximum mid-turn migrations per metrics poll.
        turn_min_gain: The minimum gain for a mid-turn migration, as a fraction of the cost of staying.
        moves: Starts KV cache migrations as tool calls begin, or None if engines cannot copy caches.
        about: Text before the token count in logged reasons, as in "about 500 tokens left".
    """

    def __init__(
        self,
        finish: FinishTimes,
        remaining_of: PredictRemaining,
        *,
        turn_moves: int,
        turn_min_gain: float,
        moves: CacheMoves | None,
        about: str = "",
    ) -> None:
        self.finish = finish
        self.moves = moves
        self._remaining_of = remaining_of
        self._turn_moves = turn_moves
        self._turn_min_gain = turn_min_gain
        self._about = about
        self._placement = Placement(self._choose)
        self._now = 0.0

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Place ready turns and start migrations. Call this on every event, after updating the length predictor."""
        self._now = now
        self.finish.on_event(event, view)
        if self.moves is not None:
            self.moves.on_event(now, event, view)
            if isinstance(event, TurnFinished):
                return self._on_turn_finished(self.moves, event, view)
        if isinstance(event, (MetricsSampled, ReplicaReady)):
            return self._move_turns(event, view)
        return self._placement.on_event(event, view)

    def _on_turn_finished(
        self, moves: CacheMoves, event: TurnFinished, view: ClusterView
    ) -> Iterator[Action]:
        yield from moves.as_tool_begins(event, view)
        yield from self._placement.on_event(event, view)

    def _move_turns(self, event: MetricsSampled | ReplicaReady, view: ClusterView) -> Iterator[Action]:
        """Place queued turns, then abort running turns that would be better off on another replica.

        An aborted turn keeps its tokens and is placed again.
        """
        yield from self._placement.on_event(event, view)
        limit = self._turn_moves
        if limit and isinstance(event, ReplicaReady):
            num_gpus = sum(replica.tp for replica in view.replicas.values() if replica.wanted)
            limit = view.count(Place.GENERATING) * event.tp // max(event.tp, num_gpus)
        for trajectory, replica_id, gain in self.finish.moves(
            self._now, view, self._remaining_of, self._turn_min_gain, limit
        ):
            why = f"replica {replica_id} is {gain:.0%} better"
            yield AbortTurn(trajectory.trajectory_id, trajectory.submit_id, why)

    def _choose(
        self, trajectory: TrajectoryView, view: ClusterView
    ) -> tuple[ReplicaId, str] | MigrateTrajectory | None:
        remaining_tokens = self._remaining_of(trajectory, 0.0)
        why = f"{self._about}{remaining_tokens:.0f} tokens left"
        if self.moves is None:
            chosen = self.finish.choose(self._now, trajectory, remaining_tokens, view)
        else:
            chosen = self.moves.choose(trajectory, remaining_tokens, why, view)
        if not isinstance(chosen, Chosen):
            return chosen
        return chosen.replica_id, f"{why}, moves for {chosen.gain:.0%}" if chosen.gain else why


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
        at_least(self, 1, "power", "backlog_power")
        not_negative(self, "care", "turn_moves")
        within(self, "[0, 1)", "min_gain", "turn_min_gain")


class Oracle:
    """Routes like `cmlfq_cost`, but with true trajectory lengths, which only the simulator knows.

    It shows what true lengths add to that heuristic, which is sometimes nothing: other routers can beat it.
    It does not foresee arrivals or new replicas, and uses tool latencies only to time KV copies, so it is not a
    bound. For bounds, see docs/how-to/comparing.md.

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
        self._router = SoonestFinish(
            finish,
            self._remaining_tokens,
            turn_moves=config.turn_moves,
            turn_min_gain=config.turn_min_gain,
            moves=moves,
        )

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
