"""Passes each call about a trajectory of a mix to the adapter of its source's environment."""

from collections.abc import Sequence

from executor.backend.environment import RealEnvironment
from executor.engines.http.features import ParseRequest
from executor.engines.http.wire import GenerateResult
from executor.engines.turns import TurnOutcome
from executor.tasks.episodes import Episode, TurnPrompt
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import REQUEUE_ID_STEP, ActionId, TrajectoryId


class MixedEnvironment:
    """The `EnvironmentPort` and `TurnStore` of a mix. Each method is that of `RealEnvironment`."""

    def __init__(self, ports: Sequence[RealEnvironment], group_size: int) -> None:
        self._ports, self._group_size = ports, group_size
        self.engine_text = ports[0].engine_text

    def _of(self, trajectory_id: TrajectoryId) -> RealEnvironment:
        # The id is used because a dropped trajectory's episode is gone while its last calls arrive.
        return self._ports[trajectory_id % REQUEUE_ID_STEP // self._group_size % len(self._ports)]

    def open(self, episode: Episode) -> None:
        self._of(episode.trajectory_id).open(episode)

    def close_episode(self, episode: Episode) -> None:
        self._of(episode.trajectory_id).close_episode(episode)

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        self._of(action.trajectory_id).start(action_id, action)

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        self._of(action.trajectory_id).prepare(action_id, action)

    def drop(self, action: DropTrajectory) -> None:
        self._of(action.trajectory_id).drop(action)

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        return self._of(trajectory_id).prompt_of(trajectory_id)

    def context_of(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        return self._of(trajectory_id).context_of(trajectory_id)

    def parse_request(self, trajectory_id: TrajectoryId, result: GenerateResult) -> ParseRequest | None:
        return self._of(trajectory_id).parse_request(trajectory_id, result)

    def on_turn_end(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> TurnOutcome:
        return self._of(trajectory_id).on_turn_end(trajectory_id, turn, result)

    def on_turn_failed(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> None:
        self._of(trajectory_id).on_turn_failed(trajectory_id, turn, result)

    def after_turn(self, trajectory_id: TrajectoryId, turn: int) -> None:
        self._of(trajectory_id).after_turn(trajectory_id, turn)
