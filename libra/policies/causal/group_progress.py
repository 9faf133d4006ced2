"""What trajectories that are still under way tell of how long the others will be: that they have not ended yet.

Those that finish first are the short ones, so finished samples alone make a prompt, and after a start or a drift all
trajectories, look shorter than they are. One that has generated S tokens is a censored observation of its total T.
With the distribution that was expected of T when it started, its logarithm is now expected to lie

    excess = E[log T | T > S] - E[log T]   >= 0

higher. The mean log moves by the sum of the excesses over the number of observations, finished ones included: a step
of expectation maximisation for censored data (Dempster, Laird and Rubin 1977). It is taken over all trajectories, and
over the samples of the prompt. What is expected counts the shift of all that was found so far, so that progress which
all make is no surprise; the shift then settles somewhat below that of the whole maximisation.

Guarantees: an answer leaves out the progress of the trajectory that it is for within its prompt; nobody's progress
makes anything shorter. Unlike those of `RestPredictor` questions leave a trace, the progress that they tell of.
Memory: one record a live trajectory; those that were dropped (no event says so) are swept out when a train step ends
or a turn fails.
"""

from collections.abc import Sequence

from libra.core import events as ev
from libra.core.ids import PromptId, TrajectoryId
from libra.core.views import ClusterView
from libra.policies.causal.history import ToolReturn
from libra.policies.causal.predictor import RestPredictor, ReturnSums
from libra.policies.causal.rest import Rest


class _Group:
    """Samples of a prompt under way. first: expected of a whole one, as long as no other finishes."""

    __slots__ = ("excess", "first", "num")

    def __init__(self) -> None:
        self.excess = 0.0
        self.num = 0
        self.first: Rest | None = None


class _Progress:
    """Of one trajectory."""

    __slots__ = ("excess", "prompt_id", "sums")

    def __init__(self, prompt_id: PromptId) -> None:
        self.prompt_id = prompt_id
        self.excess = 0.0
        self.sums = ReturnSums()


class GroupProgress:
    """See the module."""

    __slots__ = ("_excess", "_groups", "_known", "_predictor")

    def __init__(self, predictor: RestPredictor) -> None:
        self._predictor = predictor
        self._known: dict[TrajectoryId, _Progress] = {}
        self._groups: dict[PromptId, _Group] = {}
        self._excess = 0.0  # of all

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
        """`RestPredictor.rest` for a trajectory, others' progress included.

        done_tokens: generated beyond `output_tokens`; that makes its own progress, and no condition of the answer.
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
        """Forget who has finished, which says more, or was dropped. To be called once the view has taken this in."""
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
        self._excess = self._excess - known.excess if self._known else 0.0  # no rounding is left over
        group = self._groups[known.prompt_id]
        group.num -= 1
        group.excess -= known.excess
        group.first = None
        if not group.num:
            del self._groups[known.prompt_id]
