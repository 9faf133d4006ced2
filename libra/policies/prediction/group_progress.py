"""Correction of length predictions, which are biased low because short trajectories finish first."""

from collections.abc import Sequence

from libra.core import events as ev
from libra.core.ids import PromptId, TrajectoryId
from libra.core.views import ClusterView
from libra.policies.prediction.history import ToolReturn
from libra.policies.prediction.predictor import RestPredictor, ReturnSums
from libra.policies.prediction.remaining_length import Rest


class _Group:
    """The number of one prompt's samples in flight, and how far in total they exceed their predicted log lengths.

    `first` caches the total length predicted for a new sample of the prompt, until one of the samples ends.
    """

    __slots__ = ("excess", "first", "num")

    def __init__(self) -> None:
        self.excess = 0.0
        self.num = 0
        self.first: Rest | None = None


class _Progress:
    __slots__ = ("excess", "prompt_id", "sums")

    def __init__(self, prompt_id: PromptId) -> None:
        self.prompt_id = prompt_id
        self.excess = 0.0
        self.sums = ReturnSums()


class GroupProgress:
    """Adjusts remaining-length predictions using the progress of trajectories that have not finished.

    Short trajectories finish first, so finished samples alone underestimate lengths. A trajectory that has
    generated S tokens shows that its total T exceeds S. Compared with the prediction at its start, its
    expected log length rises by

        excess = E[log T | T > S] - E[log T]   >= 0

    The mean log length is raised by the average excess, where finished trajectories count as 0. This is one
    step of expectation maximization for censored data (Dempster, Laird and Rubin 1977). It is applied per
    prompt, and also over all prompts, which matters early in a run and after lengths drift.

    A trajectory's own progress is excluded from its per-prompt correction, and progress never shortens a
    prediction. Unlike in `RestPredictor`, a query changes state, since it records the trajectory's progress.
    """

    __slots__ = ("_excess", "_groups", "_known", "_predictor")

    def __init__(self, predictor: RestPredictor) -> None:
        self._predictor = predictor
        # One record per live trajectory. Dropped ones are purged when a train step ends or a turn fails.
        self._known: dict[TrajectoryId, _Progress] = {}
        self._groups: dict[PromptId, _Group] = {}
        self._excess = 0.0  # The sum over all tracked trajectories.

    def __len__(self) -> int:
        return len(self._known)

    def rest(
        self,
        trajectory_id: TrajectoryId,
        prompt_id: PromptId,
        prompt_tokens: int,
        output_tokens: int,
        returns: Sequence[ToolReturn],
        done_tokens: float = 0.0,
    ) -> Rest:
        """Record a trajectory's progress, and predict its remaining length using all trajectories' progress.

        Args:
            output_tokens: The generated tokens from which the remaining length is counted.
            done_tokens: Any further tokens already generated. They count as progress, but are not subtracted
                from the prediction, which is not conditioned on them.
        """
        known = self._known.get(trajectory_id)
        if known is None:
            known = self._known[trajectory_id] = _Progress(prompt_id)
            if prompt_id not in self._groups:
                self._groups[prompt_id] = _Group()
            self._groups[prompt_id].num += 1
        group, predictor = self._groups[prompt_id], self._predictor
        tokens = output_tokens + done_tokens
        if tokens > 0:
            first = group.first
            if first is None:
                first = group.first = predictor.rest(prompt_id, prompt_tokens, 0, ())
            # Include the global shift found so far, so that progress common to all trajectories is not a
            # surprise. The shift therefore settles somewhat below that of a full maximization.
            excess = first.excess(tokens, predictor.shift(self._excess, len(self._known)))
            self._excess += excess - known.excess
            group.excess += excess - known.excess
            known.excess = excess
        return predictor.rest(
            prompt_id,
            prompt_tokens,
            output_tokens,
            returns,
            predictor.shift(self._excess, len(self._known)),
            max(0.0, group.excess - known.excess),
            group.num - 1,
            known.sums,
        )

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Stop tracking trajectories that have finished or were dropped.

        A finished trajectory's final length supersedes its progress. Call this after the view has applied the
        event.
        """
        match event:
            case ev.TrajectoryFinished():
                self._forget(event.trajectory_id)
            case ev.TrainStepFinished() | ev.TurnFailed():
                for gone in [known for known in self._known if known not in view.trajectories]:
                    self._forget(gone)
            case _:
                pass

    def _forget(self, trajectory_id: TrajectoryId) -> None:
        known = self._known.pop(trajectory_id, None)
        if known is None:
            return
        # Reset when empty, to discard accumulated rounding error.
        self._excess = self._excess - known.excess if self._known else 0.0
        group = self._groups[known.prompt_id]
        group.num -= 1
        group.excess -= known.excess
        group.first = None
        if not group.num:
            del self._groups[known.prompt_id]
