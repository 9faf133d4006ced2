"""Episodes under way: the exact tokens of every trajectory, and what a turn may still generate.

Guarantees that a trajectory's context is the concatenation of token ids as they were sent to and came from the
engines, never text that was tokenised again; and that for every generated token its log-probability and the weight
version that generated it are kept beside it. Trainer, engines and environment all read and write trajectories here.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from libra.config._executor.sampling import SamplingConfig as SamplingConfig  # released under this module
from libra.core.ids import GroupId, TrajectoryId

PROMPT_VERSION: Final = -1
"""Stands in `versions` for a token that no policy generated."""


@dataclass(frozen=True, slots=True)
class TurnPrompt:
    """What an engine is asked for. seed: of this request's sampling. allowed_token_ids: None for all.

    routed_experts_from: the first position whose routed experts are still unknown; None if they are not kept.
    group_id, prompt_id: say whose outputs it may draft from. num_generated: the last of `token_ids` that are the turn
    so far. is_quoted: given a whole turn that a stop string has ended, says whether the turn only quotes that string
    and must continue.
    """

    token_ids: Sequence[int]
    max_tokens: int
    temperature: float
    top_p: float
    seed: int | None
    stop_token_ids: tuple[int, ...] = ()
    allowed_token_ids: tuple[int, ...] | None = None
    stop: tuple[str, ...] = ()
    ignore_eos: bool = False
    routed_experts_from: int | None = None
    group_id: int = 0
    prompt_id: int = 0
    top_k: int = 0
    num_generated: int = 0
    is_quoted: Callable[[Sequence[int]], bool] | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class TurnTokens:
    """What an engine has generated: of a whole turn, or of the part before it was aborted or lost.

    versions: weight version of each token, where the engine tells them, else the version that it served.
    routed_experts: a row for each position from `TurnPrompt.routed_experts_from` on, where they arrived.
    """

    token_ids: Sequence[int]
    logprobs: Sequence[float]
    versions: Sequence[int]
    routed_experts: NDArray[Any] | None = None


@dataclass(slots=True, eq=False)
class TokenSequence:
    """One sequence for the trainer. Its lists are those of `Episode`, which shares the current sequence's."""

    tokens: list[int] = field(default_factory=list)
    generated: list[bool] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    routed_experts: list[NDArray[Any]] = field(default_factory=list)
    out_of_context: bool = False


@dataclass(slots=True)
class Episode:
    """One trajectory. `state` is the environment's own; `turn_start` is where the turn under way begins.

    parsed_tools: those whose calls it takes from the engine's parser. finish_reasons: of each completed turn,
    `stop` or `length`. turn_spans: where their outputs start and end in `tokens`. out_of_context: it ended because
    a tool's result did not fit. error: why it ended without a reward; it is then not `finished`.
    forced_tokens: the length that its next turn must have; 0 leaves it to the model.
    routed_experts: consecutive blocks of rows, one row for each token from the first on.

    An outside agent that rewrites its history has several sequences, and the lists of tokens are then those of the
    current one. turn_sequences: that of each of its turns. max_turn_tokens, stop: what its current call asks for.
    num_retries: its calls that repeated an earlier one and got that call's answer.
    has_late_prompt: its first prompt was not known when it arrived.
    turn_limits: the `max_turn_tokens` of each of an agent's turns.
    limit: why it got `executor.limit_reward`, if it did: `context`, `tokens`, `calls`, `turns` or `tool_call`.
    awaited: what its group's reward needs of it, until that is known. group_reward_s: how long that reward took.
    waited_s: what its start, and later that reward, has waited for a slot besides.
    logged, logged_columns: the metrics of its group and its own columns, which reward functions have logged.
    ending: why it ended, as `libra.core._endings.Ending` names it. cut_off_by: the limit that cut off its last turn,
    `tokens` or `context`; empty if that turn is whole, or is short on purpose.

    after_action_tokens: the tokens that its turns generated after their actions, which are not trained on.
    removed_tokens: by turn, those of them that are not in `tokens`. num_overruns: the turns that went on from their
    action to a token limit. Their finish reason is still `stop`.
    fault_kind: `_faults.kind_of` its `error`, if that came from `step`, a reward or an agent; otherwise empty.
    """

    trajectory_id: TrajectoryId
    group_id: GroupId
    sample_index: int
    task: Any
    state: Any = None
    tokens: list[int] = field(default_factory=list)
    generated: list[bool] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    turn: int = 0
    turn_start: int = 0
    num_attempts: int = 0
    reward: float = float("nan")
    finished: bool = False
    allowed_token_ids: tuple[int, ...] | None = None
    parsed_tools: Sequence[Mapping[str, Any]] = ()
    finish_reasons: list[str] = field(default_factory=list)
    turn_spans: list[tuple[int, int]] = field(default_factory=list)
    out_of_context: bool = False
    error: str = ""
    forced_tokens: int = 0
    routed_experts: list[NDArray[Any]] = field(default_factory=list, compare=False)
    turn_sequences: list[TokenSequence] = field(default_factory=list, compare=False)
    max_turn_tokens: int = 0
    stop: tuple[str, ...] = ()
    num_retries: int = 0
    has_late_prompt: bool = False
    turn_limits: list[int] = field(default_factory=list)
    limit: str = ""
    reward_parts: Mapping[str, float] = field(default_factory=dict)
    awaited: Any = None
    group_reward_s: float = 0.0
    logged: Mapping[str, float] = field(default_factory=dict)
    logged_columns: Mapping[str, Any] = field(default_factory=dict)
    ending: str = ""
    cut_off_by: str = ""
    waited_s: float = 0.0
    after_action_tokens: int = 0
    removed_tokens: dict[int, int] = field(default_factory=dict)
    num_overruns: int = 0
    fault_kind: str = ""

    @property
    def sequences(self) -> "Sequence[TokenSequence | Episode]":
        """The sequences to train on, in the order in which they began."""
        return list(dict.fromkeys(self.turn_sequences)) or [self]

    @property
    def num_generated(self) -> int:
        """The number of tokens to train on, in all sequences."""
        return sum(sum(each.generated) for each in self.sequences)

    @property
    def num_output_tokens(self) -> int:
        """The number of tokens to train on, plus those that followed an action."""
        return self.num_generated + self.after_action_tokens

    def begin_turn_in(self, sequence: TokenSequence | None) -> None:
        """Make one of its sequences the current one for the next turn. None starts an empty sequence."""
        current = sequence or TokenSequence()
        self.turn_sequences.append(current)
        self.tokens, self.generated, self.logprobs = current.tokens, current.generated, current.logprobs
        self.versions, self.routed_experts = current.versions, current.routed_experts

    def extend_prompt(self, token_ids: Sequence[int]) -> None:
        """Append tokens that the environment wrote; a turn begins after them."""
        count = len(token_ids)
        self.tokens.extend(token_ids)
        self.generated.extend([False] * count)
        self.logprobs.extend([0.0] * count)
        self.versions.extend([PROMPT_VERSION] * count)
        self.turn_start = len(self.tokens)

    def extend_generated(self, turn: TurnTokens) -> None:
        """Append tokens that an engine generated."""
        self.tokens.extend(turn.token_ids)
        self.generated.extend([True] * len(turn.token_ids))
        self.logprobs.extend(turn.logprobs)
        self.versions.extend(turn.versions)
        if turn.routed_experts is not None:
            self.routed_experts.append(turn.routed_experts)

    def remove_after_action(self, count: int, *, is_cut_off: bool) -> None:
        """Remove and count what follows the first `count` tokens of the current turn.

        Args:
            is_cut_off: Whether a token limit ended the turn.
        """
        removed = self.removed_tokens[len(self.turn_spans)] = len(self.tokens) - self.turn_start - count
        self.after_action_tokens += removed
        self.num_overruns += is_cut_off
        self.shorten_turn(count)

    def mask_after_action(self, count: int) -> None:
        """Leave out of the loss what lies between the current turn's first `count` tokens and its last one."""
        for position in range(self.turn_start + count, len(self.tokens) - 1):
            self.generated[position] = False
            self.after_action_tokens += 1

    def shorten_turn(self, count: int) -> None:
        """Keep only the first `count` tokens of the turn under way, as if the engine had stopped there."""
        end = self.turn_start + count
        for values in (self.tokens, self.generated, self.logprobs, self.versions):
            del values[end:]
        surplus = sum(map(len, self.routed_experts)) - (end - 1)  # The last token has not been routed.
        while surplus > 0:
            block = self.routed_experts.pop()
            if len(block) > surplus:
                self.routed_experts.append(block[:-surplus])
            surplus -= len(block)

    @property
    def turn_tokens(self) -> list[int]:
        """Tokens of the turn under way, all attempts."""
        return self.tokens[self.turn_start :]


def mean_parts(episodes: Sequence[Episode], attribute: str = "reward_parts") -> dict[str, float]:
    """Return the mean of each part of the reward, or each `logged` metric, over the episodes that have it."""
    rows: list[Mapping[str, float]] = [getattr(episode, attribute) for episode in episodes]
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: fmean(row[name] for row in rows if name in row) for name in names}


def truncated_fraction(episodes: Sequence[Episode]) -> float:
    """Return the fraction of turns that reached a token limit, before or after their action."""
    reasons = [reason for episode in episodes for reason in episode.finish_reasons]
    return (reasons.count("length") + sum(episode.num_overruns for episode in episodes)) / max(
        1, len(reasons)
    )


class EpisodeStore:
    """All live episodes, by trajectory id."""

    def __init__(
        self,
        sampling: SamplingConfig,
        *,
        max_model_len: int,
        seed: int,
        stop_token_ids: tuple[int, ...],
        keep_experts: bool = False,
    ):
        self._keep_experts = keep_experts
        self._sampling = sampling
        self.max_new_tokens = sampling.max_new_tokens
        self.temperature = sampling.temperature
        self.max_model_len = max_model_len
        self._seed = seed
        self._stop_token_ids = stop_token_ids
        self._episodes: dict[TrajectoryId, Episode] = {}
        self._groups: dict[GroupId, set[TrajectoryId]] = {}
        self._endings: Counter[str] = Counter()

    def __contains__(self, trajectory_id: TrajectoryId) -> bool:
        return trajectory_id in self._episodes

    def __getitem__(self, trajectory_id: TrajectoryId) -> Episode:
        return self._episodes[trajectory_id]

    def add(self, episode: Episode) -> None:
        """A trajectory has arrived."""
        self._episodes[episode.trajectory_id] = episode
        self._groups.setdefault(episode.group_id, set()).add(episode.trajectory_id)

    def remove(self, trajectory_id: TrajectoryId) -> Episode | None:
        """It was trained on or given up. Returns it, None if it was gone."""
        episode = self._episodes.pop(trajectory_id, None)
        if episode is not None:
            if episode.ending:
                self._endings[episode.ending] += 1
            members = self._groups[episode.group_id]
            members.discard(trajectory_id)
            if not members:
                del self._groups[episode.group_id]
        return episode

    def take_endings(self) -> dict[str, int]:
        """Count the endings of the episodes that were trained on or given up since the last call."""
        endings, self._endings = self._endings, Counter()
        return dict(endings)

    def group(self, group_id: GroupId) -> list[Episode]:
        """Live members of a group, in order of their ids."""
        return [self._episodes[member] for member in sorted(self._groups.get(group_id, ()))]

    def room_tokens(self, episode: Episode) -> int:
        """Tokens that the turn under way may still generate: its own cap, and the end of the context."""
        limit = min(self.max_new_tokens, episode.max_turn_tokens or self.max_new_tokens)
        of_turn = (episode.forced_tokens or limit) - len(episode.turn_tokens)
        return min(of_turn, self.max_model_len - len(episode.tokens))

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        """What to ask of an engine for the trajectory's turn; a resumed turn goes on after its own tokens."""
        episode = self._episodes[trajectory_id]
        episode.num_attempts += 1
        entropy = (self._seed, int(trajectory_id), episode.turn, episode.num_attempts)
        seed = int(np.random.SeedSequence(entropy).generate_state(1)[0]) & 0x7FFFFFFF
        return TurnPrompt(
            token_ids=tuple(episode.tokens),
            max_tokens=max(1, self.room_tokens(episode)),
            temperature=self._sampling.temperature,
            top_p=self._sampling.top_p,
            seed=seed if self._sampling.seeded else None,
            stop_token_ids=() if episode.forced_tokens else self._stop_token_ids,
            allowed_token_ids=episode.allowed_token_ids,
            stop=() if episode.forced_tokens else self._sampling.stop + episode.stop,
            ignore_eos=bool(episode.forced_tokens),
            routed_experts_from=sum(map(len, episode.routed_experts)) if self._keep_experts else None,
            group_id=episode.group_id,
            prompt_id=getattr(episode.task, "prompt_id", 0),
            top_k=self._sampling.top_k,
            num_generated=len(episode.tokens) - episode.turn_start,
        )
