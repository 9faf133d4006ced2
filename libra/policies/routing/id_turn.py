"""The `id_turn` router, a baseline that predicts lengths without looking at tool results."""

from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.ids import PromptId, ReplicaId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.prediction.history import CompletedTrajectory, Histories
from libra.policies.prediction.length import MAX_PROMPTS
from libra.policies.routing.buckets import DEFAULT_BUCKETS, Bucket, bucket_of, check_buckets, choose_by_bucket
from libra.policies.routing.placement import Placement

_RECENT: Final = 16
"""The number of a prompt's latest trajectories that vote on its length bucket: one typical group."""
_MAX_TURNS: Final = 64
"""The number of turn indices tracked separately. It covers all but a few percent of the data cards' trajectories."""
_HALVING_VOTES: Final = 1024.0
"""The vote total, over all prompts, at which the counts are halved so that old votes decay."""
_PRIOR: Final = 1.0
"""The weight, in votes, of the distribution over all prompts when it is added to one prompt's own votes."""


@dataclass(frozen=True, slots=True)
class IdTurnConfig:
    """Settings of the `id_turn` router."""

    scheduler_type: Literal["id_turn"] = "id_turn"
    id_turn_buckets: tuple[Bucket, ...] = DEFAULT_BUCKETS
    """The buckets of remaining trajectory length, in increasing order."""
    max_queue_length: int = field(default=100, metadata={"spills": True})
    """The maximum number of trajectories per replica. A full replica passes work on to others. The default
    rises to a replica's share of `max_concurrent_rollouts`, so that it holds nothing back.
    """
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """

    def __post_init__(self) -> None:
        check_buckets(self.id_turn_buckets, "id_turn_buckets")
        if self.max_queue_length < 1:
            raise ValueError(f"max_queue_length must be at least 1, got {self.max_queue_length}")


class TurnVotes:
    """A histogram of finished trajectories' remaining lengths, over length buckets, for each prompt and turn."""

    def __init__(self, buckets: Sequence[Bucket], max_prompts: int = MAX_PROMPTS) -> None:
        self._buckets = buckets
        self._max_prompts = max_prompts
        self._prompts: OrderedDict[PromptId, dict[int, deque[int]]] = OrderedDict()
        self._all: dict[int, list[float]] = {}

    def __len__(self) -> int:
        return len(self._prompts)

    def learn(self, done: CompletedTrajectory) -> None:
        """Record a finished trajectory's remaining-length bucket at its start and after each tool result."""
        turns = self._prompts.get(done.prompt_id)
        if turns is None:
            turns = self._prompts[done.prompt_id] = {}
            if len(self._prompts) > self._max_prompts:
                self._prompts.popitem(last=False)
        else:
            self._prompts.move_to_end(done.prompt_id)
        so_far = (0, *(answer.output_tokens for answer in done.returns[: _MAX_TURNS - 1]))
        for turn, tokens in enumerate(so_far):
            bucket = bucket_of(self._buckets, done.output_tokens - tokens)
            if turn not in turns:
                turns[turn] = deque(maxlen=_RECENT)
            turns[turn].append(bucket)
            self._vote(turn, bucket)

    def _vote(self, turn: int, bucket: int) -> None:
        votes = self._all.get(turn)
        if votes is None:
            votes = self._all[turn] = [0.0] * len(self._buckets)
        elif sum(votes) >= _HALVING_VOTES:
            votes = self._all[turn] = [number / 2 for number in votes]
        votes[bucket] += 1.0

    def shares(self, prompt_id: PromptId, turn: int) -> list[float] | None:
        """Return each length bucket's estimated probability, or None if no trajectory has reached this turn."""
        turn = min(turn, _MAX_TURNS - 1)
        everybody = self._all.get(turn)
        if everybody is None:
            return None
        weight = _PRIOR / sum(everybody)
        votes = [number * weight for number in everybody]
        own = self._prompts.get(prompt_id, {}).get(turn, ())
        for bucket in own:
            votes[bucket] += 1.0
        number = len(own) + _PRIOR
        return [count / number for count in votes]


class IdTurn:
    """Routes to length buckets, predicting the remaining length from prompt id and turn number alone.

    Each finished trajectory of the prompt votes for the bucket of the length that it had left at this
    turn. The distribution over all prompts counts as one more vote, and the bucket with most votes wins. A
    running trajectory changes buckets only for an absolute majority, because moving loses its prefix cache.
    Until some trajectory has finished, the replica with the lowest load per GPU is chosen.

    On mini-swe runs, voting picks the right bucket in 68 % of cases if every vote is followed (data card D7).
    The alternative, requiring the mean and P90 to fall in one bucket, abstains if a long tail separates them,
    which leaves the trajectory wherever it is. It decides in 77 % of cases, and is right in 73 % of those.

    At most `MAX_PROMPTS` x `_MAX_TURNS` x `_RECENT` votes are stored. Turns beyond `_MAX_TURNS` count as the
    last.
    """

    def __init__(
        self, config: IdTurnConfig, rng: np.random.Generator, *, evidence: Sequence[CompletedTrajectory] = ()
    ) -> None:
        self._config = config
        self._histories = Histories()
        self._votes = TurnVotes(config.id_turn_buckets)
        for done in evidence:
            self._votes.learn(done)
        self._placement = Placement(self._choose)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Update the length statistics if a trajectory finished, and route ready turns by predicted length.

        The statistics count the output tokens that finished trajectories had left, by prompt id and turn
        number. They predict a turn's length bucket, which decides the replicas that it may go to.
        """
        done = self._histories.on_event(event, view)
        if done is not None:
            self._votes.learn(done)
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        buckets = self._config.id_turn_buckets
        shares = self._votes.shares(trajectory.prompt_id, trajectory.turn)
        wanted: int | None = None
        if shares is not None:
            most = max(shares)
            # Ties go to the longer bucket.
            wanted = max(index for index, share in enumerate(shares) if share == most)
            if trajectory.turn and most <= 0.5:
                wanted = None
        return choose_by_bucket(buckets, wanted, trajectory, view, self._config.max_queue_length)
