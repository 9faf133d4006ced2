"""The `cmlfq_cost` router, a variant of C-MLFQ that decides by predicted finish times."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action
from libra.core.views import ClusterView, TrajectoryView
from libra.cost.kv_transfer import MigrationCost
from libra.cost.serving.step_time import ReplicaCost
from libra.policies.prediction.group_progress import GroupProgress
from libra.policies.prediction.history import CompletedTrajectory, Histories
from libra.policies.prediction.predictor import PredictorConfig, RestPredictor
from libra.policies.prediction.tool_waits import ToolWaits
from libra.policies.routing.cache_moves import CacheMoves
from libra.policies.routing.cmlfq_config import check_shared_load
from libra.policies.routing.finish_time import FinishTimes
from libra.policies.routing.replica_loads import Floats
from libra.policies.routing.soonest_finish import SoonestFinish, TurnMoves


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
        if self.cmlfq_cost_quantile is not None and not 0 < self.cmlfq_cost_quantile < 1:
            raise ValueError(f"cmlfq_cost_quantile must lie in (0, 1), got {self.cmlfq_cost_quantile}")
        for name in ("cmlfq_cost_care", "cmlfq_cost_turn_moves"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be 0 or more, got {getattr(self, name)}")
        for name in ("cmlfq_cost_min_gain", "cmlfq_cost_turn_min_gain"):
            if not 0 <= getattr(self, name) < 1:
                raise ValueError(f"{name} must lie in [0, 1), got {getattr(self, name)}")
        check_shared_load(self.cmlfq_shared_load_ttl_s, self.cmlfq_shared_load_heartbeat_s)


class CmlfqCost:
    """Predicts remaining lengths from tool results, and routes to minimize the total finish time.

    Like `cmlfq` (arXiv 2606.03077), it learns from each prompt's past tool results. It differs in three ways:

    - `cmlfq` predicts only if the mean and P90 of matching past trajectories fall in the same length bucket.
      This router uses the whole history, shrinking small samples towards larger ones
      (`libra.policies.prediction.predictor`), and the progress of the trajectory and its group.
    - It chooses the replica by modelling queueing, decoding under load and migration cost
      (`libra.policies.routing.soonest_finish`), not from a table of lengths and TP sizes.
    - A trajectory never migrates for a gain below the migration cost. If engines can copy KV caches, a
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
        self._predictor = RestPredictor(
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
            TurnMoves(config.cmlfq_cost_turn_moves, config.cmlfq_cost_turn_min_gain),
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
            rest = self._progress.rest(
                trajectory.trajectory_id,
                trajectory.prompt_id,
                prompt_tokens,
                output_tokens,
                returns,
                done_tokens,
            )
        else:
            rest = self._predictor.rest(trajectory.prompt_id, prompt_tokens, output_tokens, returns)
        quantile = self._config.cmlfq_cost_quantile
        if quantile is not None:
            return rest.quantile(quantile) - done_tokens
        return rest.mean_beyond(done_tokens)

    def _outlasting(self, event: ev.TurnFinished, work_s: Floats) -> Floats:
        return self._tool_waits.beyond(event.tool_name, work_s)
