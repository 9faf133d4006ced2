"""`id_turn`: routing by prompt and turn number alone, the plain rival of any causal signal.

What a trajectory of prompt p will still generate from its turn k on is judged by the trajectories that have finished:
those of p at turn k, and those of all prompts at turn k with the weight of one of them. Each votes for the bucket in
which its rest lay; the bucket with most votes is the trajectory's. (A vote always decides, and picks the likeliest
bucket. Agreement of mean and P90 abstains in a quarter of the cases, where a long tail pulls the two apart, so the
trajectory stays wherever it happens to be: 77 % x 73 % hits instead of 68 % of all, data card D7.)

One under way leaves a bucket's replicas only where more than half of the votes say so: the move costs its prefix.
While nothing has finished it goes where there is least load for the TP degree.

Memory: `MAX_PROMPTS` prompts x `_MAX_TURNS` turns x `_RECENT` small numbers at most; turns beyond count as the last.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.ids import PromptId, ReplicaId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.causal.history import CompletedTrajectory, Histories
from libra.policies.causal.length import MAX_PROMPTS
from libra.policies.routing.buckets import DEFAULT_BUCKETS, Bucket, bucket_of, check_buckets, choose_by_bucket
from libra.policies.routing.placement import Placement

_RECENT: Final = 16
"""Trajectories of a prompt whose votes count: a group of the usual size."""
_MAX_TURNS: Final = 64
"""Turns told apart: more than the agents of the data cards take, but for a few in a hundred."""
_FULL: Final = 1024.0
"""Votes of all prompts after which the older ones are halved."""
_PRIOR: Final = 1.0
"""Votes that all prompts together have beside the prompt's own."""


@dataclass(frozen=True, slots=True)
class IdTurnConfig:
    """Config of `id_turn`."""

    scheduler_type: Literal["id_turn"] = "id_turn"
    id_turn_buckets: tuple[Bucket, ...] = DEFAULT_BUCKETS
    """Buckets by remaining length, with increasing limits."""
    max_queue_length: int = 100
    """Maximum trajectories per replica."""
    cmlfq_tree_path: str = ""
    """File stem for saving the trajectory history; a relative path lies under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """History to start from: `<stem>.json`, its stem or one log, relative to the experiment file."""

    def __post_init__(self) -> None:
        check_buckets(self.id_turn_buckets, "id_turn_buckets")
        if self.max_queue_length < 1:
            raise ValueError(f"max_queue_length must be at least 1, got {self.max_queue_length}")


class TurnVotes:
    """Buckets in which the rest lay, by prompt and turn."""

    def __init__(self, buckets: Sequence[Bucket], max_prompts: int = MAX_PROMPTS) -> None:
        self._buckets = buckets
        self._max_prompts = max_prompts
        self._prompts: OrderedDict[PromptId, dict[int, deque[int]]] = OrderedDict()
        self._all: dict[int, list[float]] = {}

    def __len__(self) -> int:
        return len(self._prompts)

    def learn(self, done: CompletedTrajectory) -> None:
        """A vote for each turn: before the first, and after each tool return."""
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
        elif sum(votes) >= _FULL:
            votes = self._all[turn] = [number / 2 for number in votes]
        votes[bucket] += 1.0

    def shares(self, prompt_id: PromptId, turn: int) -> list[float] | None:
        """Share of the votes that each bucket has; `None` where nobody has been at that turn."""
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
    """See the module."""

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
        """Learn from what has finished; place turns that have become ready."""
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
            wanted = max(index for index, share in enumerate(shares) if share == most)  # the longer of equals
            if trajectory.turn and most <= 0.5:
                wanted = None
        return choose_by_bucket(buckets, wanted, trajectory, view, self._config.max_queue_length)
