"""Truncation of trajectories at a workload's token limits.

A trajectory ends with the first turn that reaches a limit. Its final tool call (reward or submission) moves
to that turn.
"""

from collections.abc import Iterator
from copy import copy
from dataclasses import asdict, dataclass, fields, replace
from typing import Final, Protocol

import numpy as np

from libra.core.errors import UserError
from libra.core.findings import Finding, counted
from libra.workloads.shaping.sequences import with_forks_of
from libra.workloads.table import Chunk, Floats, Ints, Prefix, TurnData, WorkloadSource, agent_columns

_TOKEN_LIMITS: Final = {"max_new_tokens": 1, "max_context_tokens": 2}
"""The minimum allowed value of each token limit."""
_NO_LIMIT: Final = 2**62


@dataclass(frozen=True, slots=True)
class EpisodeLimits:
    """A training job's turn and token limits per episode.

    A simulated trajectory ends with the first turn that reaches a limit.
    """

    max_turn_tokens: int | None = None
    """Maximum output tokens per turn."""
    max_turns: int | None = None
    """Maximum turns per episode."""
    max_prompt_tokens: int | None = None
    """Maximum prompt tokens for every turn after the first."""
    max_context_tokens: int | None = None
    """Maximum prompt plus output tokens per turn. A first prompt that fills the context is not truncated, so
    the run drops it.
    """

    def __post_init__(self) -> None:
        for each in fields(self):
            value = getattr(self, each.name)
            if value is not None and value < 1:
                raise ValueError(f"{each.name} must be at least 1, or null for no limit, got {value}")

    def room_tokens(self, turns: Chunk | TurnData, prompt: Ints) -> Ints:
        """Return each turn's output tokens, capped by these limits.

        The result is 0 for a turn past `max_turns`, or for a non-first turn whose prompt is too long.
        """
        starts = turns.first_turn[:-1]
        position = np.arange(len(prompt)) - np.repeat(starts, np.diff(turns.first_turn))
        room = turns.output_tokens.copy()
        if self.max_turn_tokens is not None:
            room = np.minimum(room, self.max_turn_tokens)
        if self.max_turns is not None:
            room[position >= self.max_turns] = 0
        if self.max_prompt_tokens is not None:
            room[(position > 0) & (prompt > self.max_prompt_tokens)] = 0
        if self.max_context_tokens is not None:
            left = np.maximum(self.max_context_tokens - prompt, 0)
            is_dropped = (position == 0) & (left == 0)
            room = np.where(is_dropped, room, np.minimum(room, left))
        return room


class Limits(Protocol):
    """The token limits and epoch count common to all simulated workload configs."""

    @property
    def max_new_tokens(self) -> int | None: ...
    @property
    def max_context_tokens(self) -> int | None: ...
    @property
    def num_epochs(self) -> int | None: ...


def check_limits(limits: Limits, *counts: str) -> None:
    """Raise `UserError` if a token limit is below its minimum, or `num_epochs` or a field in `counts` is below 1.

    A smaller value would leave nothing to simulate.
    """
    for name, least in (_TOKEN_LIMITS | dict.fromkeys(("num_epochs", *counts), 1)).items():
        if (value := getattr(limits, name)) is not None and value < least:
            raise UserError(f"must be at least {least}, got {value}", key=f"workload.{name}")


def token_limits(limits: Limits) -> dict[str, int]:
    """Return the token limits that are set, by name."""
    return {name: value for name in _TOKEN_LIMITS if (value := getattr(limits, name)) is not None}


def chunks_of(source: WorkloadSource) -> Iterator[Chunk]:
    """Yield a source's remaining batches of trajectories, without advancing the source."""
    return iter(copy(source).next_chunk, None)


def _sums_before(values: Ints, first_turn: Ints) -> Ints:
    """Return, for each turn, the sum of `values` over the earlier turns of its trajectory."""
    before = np.cumsum(values) - values
    return before - np.repeat(before[first_turn[:-1]], np.diff(first_turn))


def _truncated_lengths(
    turns: Chunk | TurnData, limits: Limits, episode: EpisodeLimits | None = None
) -> tuple[Ints, Ints]:
    """Return each turn's prompt and output tokens after truncation. Removed turns have 0 output."""
    response, context = (min(getattr(limits, name) or _NO_LIMIT, _NO_LIMIT) for name in _TOKEN_LIMITS)
    first, output = turns.first_turn, turns.output_tokens
    prompt = turns.prompt_tokens.copy()
    prompt[first[:-1]] = np.minimum(prompt[first[:-1]], context - 1)
    room = np.maximum(np.minimum(response - _sums_before(output, first), context - prompt), 0)
    if episode is not None:
        room = np.minimum(room, episode.room_tokens(turns, prompt))
    ends = (output > room) | (prompt < turns.prompt_tokens)
    return prompt, np.where(_sums_before(ends.astype(np.int64), first) > 0, 0, np.minimum(output, room))


def kept_turn_indices(first_turn: Ints, output: Ints) -> tuple[Ints, Ints]:
    """Compute the indices needed to remove the turns whose truncated `output` is 0.

    Returns:
        Each trajectory's new first-turn offset, and the old index of each remaining turn's tool call. The
            last remaining turn gets the trajectory's final call.
    """
    starts, keep = first_turn[:-1], output > 0
    num_kept = np.add.reduceat(keep.astype(np.int64), starts)
    call = np.arange(len(output))
    call[starts + num_kept - 1] = first_turn[1:] - 1
    return np.concatenate([[0], np.cumsum(num_kept)]), call[keep]


def turns_within(
    turns: Chunk | TurnData, limits: Limits | None, episode: EpisodeLimits | None = None
) -> tuple[Ints, Floats]:
    """Return the output tokens and tool latencies of the turns that remain after truncation."""
    if limits is None:
        return turns.output_tokens, turns.tool_latency_s
    output = _truncated_lengths(turns, limits, episode)[1]
    return output[output > 0], turns.tool_latency_s[kept_turn_indices(turns.first_turn, output)[1]]


def truncated(chunk: Chunk, limits: Limits, episode: EpisodeLimits | None = None) -> Chunk:
    """Return a batch of trajectories truncated to the workload's `limits` and the job's `episode` limits.

    A first prompt that fills `limits.max_context_tokens` is shortened to leave one output token.
    """
    if not ((token_limits(limits) or episode) and chunk.num_trajectories):
        return chunk
    prompt, output = _truncated_lengths(chunk, limits, episode)
    starts, keep = chunk.first_turn[:-1], output > 0
    first_turn, call = kept_turn_indices(chunk.first_turn, output)
    kept = replace(
        chunk,
        prefix=tuple(map(truncated_prefix, chunk.prefix, prompt[starts].tolist())),
        first_turn=first_turn,
        prompt_tokens=prompt[keep],
        output_tokens=output[keep],
        prefix_tokens=np.minimum(chunk.prefix_tokens, prompt)[keep],
        tool=chunk.tool[call],
        tool_latency_s=chunk.tool_latency_s[call],
        tool_status=chunk.tool_status[call],
        payload_tokens=chunk.payload_tokens[call],
        **agent_columns(chunk, keep),
    )
    return with_forks_of(chunk, kept)


def truncated_prefix(prefix: Prefix, num_tokens: int) -> Prefix:
    """Return the first `num_tokens` tokens of a shared prefix."""
    parts: list[tuple[int, int]] = []
    for chain, tokens in prefix:
        if num_tokens > 0:
            parts.append((chain, min(tokens, num_tokens)))
        num_tokens -= tokens
    return tuple(parts)


def truncation_notes(trace: list[Chunk] | list[TurnData], limits: Limits) -> list[Finding]:
    """Return notes on how many trajectories and tokens the workload's token limits truncate."""
    num_cut = num_prompts = num_tokens = 0
    for turns in trace:
        prompt, output = _truncated_lengths(turns, limits)
        lost = np.add.reduceat(turns.output_tokens - output, turns.first_turn[:-1])
        num_cut += int(np.count_nonzero(lost))
        num_tokens += int(lost.sum())
        num_prompts += int(np.count_nonzero(turns.prompt_tokens - prompt))
    named = " or ".join(f"workload.{name}={value}" for name, value in token_limits(limits).items())
    cut = f"trajectories are truncated by {named}, and lose {num_tokens} output tokens"
    filling = "first prompts fill workload.max_context_tokens: cut to leave one output token"
    return [
        *counted(num_cut, Finding.detail("truncated", cut)),
        *counted(num_prompts, Finding.detail("cut_prompts", filling)),
    ]


_NOTABLE_LOSS: Final = 0.1
"""The fraction of lost output tokens above which the loss is more than a detail."""


@dataclass(frozen=True)
class EpisodeLoss:
    """The part of a trace that a training job's episode limits truncate."""

    episode: EpisodeLimits
    num_cut: int
    num_trajectories: int
    token_fraction: float

    def finding(self, scope: str = "") -> Finding:
        """Return the loss as a finding, whose text starts with `scope`."""
        named = ", ".join(
            f"{name}={value}" for name, value in asdict(self.episode).items() if value is not None
        )
        text = (
            f"{scope}the real job's limits ({named}) end {self.num_cut:,} of {self.num_trajectories:,} "
            f"trajectories early, and cut {self.token_fraction:.1%} of the output tokens"
        )
        if self.token_fraction > _NOTABLE_LOSS:
            return Finding.note("episode_limits", text, "raise those limits if that is not intended")
        return Finding.detail("episode_limits", text)


def episode_loss(
    trace: list[Chunk] | list[TurnData], limits: Limits, episode: EpisodeLimits
) -> EpisodeLoss | None:
    """Return how much output the training job's episode limits truncate, or None if they truncate nothing.

    Output that the workload's own `limits` already truncate is not counted.
    """
    num_trajectories = num_cut = num_tokens = num_lost = 0
    for turns in trace:
        whole = _truncated_lengths(turns, limits)[1]
        lost = np.add.reduceat(whole - _truncated_lengths(turns, limits, episode)[1], turns.first_turn[:-1])
        num_trajectories += len(lost)
        num_cut += int(np.count_nonzero(lost))
        num_tokens += int(whole.sum())
        num_lost += int(lost.sum())
    return EpisodeLoss(episode, num_cut, num_trajectories, num_lost / num_tokens) if num_cut else None
