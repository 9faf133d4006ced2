"""Splits episodes into training sequences if their turns do not all extend one context.

A turn that does not extend its predecessor's context starts a new sequence, as after context compaction, with
dropped `<think>` blocks, or in a sub-agent. The trainer trains on every sequence. `Chunk.forked_tokens` has the
total length of all sequences but the last.
"""

from dataclasses import replace
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt

from libra.core.findings import Finding, counted
from libra.workloads.table import Chunk, Floats, Ints

ROUNDING_TOKENS: Final = 2
"""The maximum combined rounding error of three token counts estimated as characters / 4."""


class Contexts(Protocol):
    """The columns of `Chunk` that say which context each turn continues."""

    @property
    def first_turn(self) -> Ints: ...
    @property
    def prompt_tokens(self) -> Ints: ...
    @property
    def output_tokens(self) -> Ints: ...
    @property
    def prefix_tokens(self) -> Ints: ...
    @property
    def turns_back(self) -> Ints | None: ...


def predecessors(num_turns: int, turns_back: Ints | None) -> Ints:
    """Return each turn's predecessor: the index of its agent's previous turn. It is meaningless for first turns."""
    return np.arange(num_turns) - (1 if turns_back is None else np.maximum(turns_back, 1))


def extends(turns: Contexts) -> npt.NDArray[np.bool_]:
    """Return a mask of the turns whose prompt contains their predecessor's whole context, in the same sequence."""
    contexts = turns.prompt_tokens + turns.output_tokens
    found = contexts[predecessors(len(contexts), turns.turns_back)] - turns.prefix_tokens <= ROUNDING_TOKENS
    found[turns.first_turn[:-1]] = False
    return found if turns.turns_back is None else found & (turns.turns_back > 0)


def ended_tokens(turns: Contexts) -> Ints:
    """Return the length of the training sequence that ends at each turn, or 0 if none ends or the turn is last."""
    ended = turns.prompt_tokens + turns.output_tokens
    ended[predecessors(len(ended), turns.turns_back)[extends(turns)]] = 0
    ended[turns.first_turn[1:] - 1] = 0
    return ended


def forked_tokens(turns: Contexts, stated: Floats) -> Ints | None:
    """Return each trajectory's training tokens outside its last sequence, or None if all are 0.

    The per-turn counts in `stated` are used for a trajectory unless all of them are NaN.
    """
    starts = turns.first_turn[:-1]
    is_stated = np.logical_or.reduceat(~np.isnan(stated), starts)
    given, found = (np.add.reduceat(each, starts) for each in (np.nan_to_num(stated), ended_tokens(turns)))
    forked: Ints = np.where(is_stated, given, found).astype(np.int64)
    return forked if forked.any() else None


def _forks(chunk: Chunk, like: Chunk) -> Ints:
    """Return the length of the training sequence that ends at each turn, or 0, excluding each trajectory's last.

    If a trajectory has a single context in `like`, each of its calls counts as a sequence. Such a trajectory has
    forked tokens only if its framework trains that way.
    """
    by_call = chunk.prompt_tokens + chunk.output_tokens
    by_call[chunk.first_turn[1:] - 1] = 0
    has_ends = np.add.reduceat(ended_tokens(like), like.first_turn[:-1]) > 0
    return np.where(np.repeat(has_ends, np.diff(chunk.first_turn)), ended_tokens(chunk), by_call)


def with_forks_of(before: Chunk, after: Chunk) -> Chunk:
    """Return `after`, a copy of `before` with changed lengths, with its `forked_tokens` rescaled to match."""
    if before.forked_tokens is None:
        return after
    was, now = (np.add.reduceat(_forks(each, before), each.first_turn[:-1]) for each in (before, after))
    scale = np.divide(now, was, out=np.ones(len(was)), where=was > 0)
    return replace(after, forked_tokens=np.rint(before.forked_tokens * scale).astype(np.int64))


def fork_lengths(chunk: Chunk) -> dict[int, list[int]]:
    """Map the index of each trajectory with several training sequences to the lengths of all but the last."""
    if chunk.forked_tokens is None:
        return {}
    forks, found = _forks(chunk, chunk), dict[int, list[int]]()
    for index in map(int, np.flatnonzero(chunk.forked_tokens)):
        own = forks[chunk.first_turn[index] : chunk.first_turn[index + 1]]
        # A stated total wins over the one that the lengths suggest.
        ends = np.cumsum(own[own > 0] if own.any() else [1])
        found[index] = np.diff(ends * chunk.forked_tokens[index] // ends[-1], prepend=0).tolist()
    return found


def estimated_prefixes(
    prompt: Ints, output: Ints, first_turn: Ints, turns_back: Ints | None, known: Ints, notes: list[Finding]
) -> Ints:
    """Return how many leading tokens each prompt shares with its predecessor. The first matching rule applies.

    1. A `known` count, unless it is -1.
    2. An episode's or an agent's first turn shares nothing.
    3. A prompt at least as long as the previous prompt plus output shares all of that context.
    4. A prompt at least as long as the previous prompt shares that prompt (output such as reasoning was
       dropped).
    5. A shorter prompt was compacted, and shares the trajectory's first prompt.
    """
    before = predecessors(len(prompt), turns_back)
    previous, context = prompt[before], (prompt + output)[before]
    is_first = np.zeros(len(prompt), dtype=np.bool_) if turns_back is None else turns_back == 0
    is_first[first_turn[:-1]] = True
    opening = np.repeat(prompt[first_turn[:-1]], np.diff(first_turn))
    rewritten = ~is_first & (known < 0) & (context - prompt > ROUNDING_TOKENS)
    dropped, compacted = rewritten & (prompt >= previous), rewritten & (prompt < previous)
    for turns, text in (
        (dropped, "turns whose prompt leaves out the output before: previous prompt shared"),
        (compacted, "turns whose prompt was compacted: first prompt shared"),
    ):
        notes += counted(int(turns.sum()), Finding.detail("rewritten_prompts", text))
    rules = [known >= 0, is_first, dropped, compacted]
    return np.minimum(np.select(rules, [known, 0, previous, opening], context), prompt)


def with_resumed_turns(turns: Chunk, cached_tokens: Ints) -> Chunk:
    """Infer which earlier turn each recorded turn continues (`turns_back`), and update `prefix_tokens` to match.

    A turn resumes an earlier sequence, as after a sub-agent, if the engine had that sequence in its cache.
    """
    contexts, back = turns.prompt_tokens + turns.output_tokens, np.ones(len(cached_tokens), dtype=np.int64)
    ends: list[int] = []
    firsts = set(turns.first_turn.tolist())
    for row in map(int, np.flatnonzero(~extends(turns))):
        if row in firsts:
            ends = []
            continue
        fitting = (each for each in ends if cached_tokens[row] <= contexts[each] <= turns.prompt_tokens[row])
        nearest = min(fitting, key=lambda each: contexts[each], default=None)
        # An engine caches whole blocks only, so it misses the end of the sequence.
        if nearest is not None and 2 * cached_tokens[row] > turns.prefix_tokens[row] + contexts[nearest]:
            ends.remove(nearest)
            back[row] = row - nearest
        ends.append(row - 1)
    prefixes = np.where(back > 1, contexts[predecessors(len(back), back)], turns.prefix_tokens)
    return replace(turns, turns_back=back, prefix_tokens=prefixes)
