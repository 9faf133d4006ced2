"""Replays group drafts on sampled tokens. `libra/cost/serving/_group_drafts.py` describes the mechanism.

The replay is that of one replica, which serves the groups in the order of their steps, a few at a time. Those
sequences advance at the same rate, and each drafts only from chunks that have been delivered by then.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.cost.serving._group_drafts import CHUNK_TOKENS, DELIVERY_DELAY_TOKENS, NGRAM_SIZES, WINDOW_TOKENS
from libra.cost.serving._speculation import SpeculationConfig
from sim.model.engine._acceptance import Counts, Rollout, own_drafts

_Ints = npt.NDArray[np.int64]
_CONCURRENT_GROUPS: Final = 8
_POOL_TOKENS: Final = 2**20
"""The replay empties the pool after this many tokens. An engine's index keeps most entries for longer."""
_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)


class _Outputs(NamedTuple):
    """Has an entry for each sampled token of some rollouts, whose tokens are concatenated.

    first: the position of its rollout's first token. chunk_end: the position after its chunk. sampled_at,
    delivered_at: times, in tokens that each sequence has sampled.
    """

    position: _Ints
    first: _Ints
    chunk_end: _Ints
    prompt: _Ints
    sampled_at: _Ints
    delivered_at: _Ints


def replay_groups(rollouts: Sequence[Rollout], config: SpeculationConfig) -> Counts:
    """Decode the rollouts again with group drafts, at each draft length up to the longest of `config`."""
    counts = Counts.empty(config)
    waves: list[list[Rollout]] = []
    num_tokens = 0
    for wave in _waves(rollouts):
        waves.append(wave)
        num_tokens += sum(end - start for rollout in wave for start, end in rollout.turns)
        if num_tokens >= _POOL_TOKENS:
            _replay_waves(waves, config, counts)
            waves, num_tokens = [], 0
    if waves:
        _replay_waves(waves, config, counts)
    return counts


def _waves(rollouts: Sequence[Rollout]) -> Iterator[list[Rollout]]:
    """Yield the rollouts that run together."""
    sampled = (rollout for rollout in rollouts if any(end > start for start, end in rollout.turns))
    for _, of_step in groupby(sorted(sampled, key=lambda each: each.step), lambda each: each.step):
        by_prompt: dict[Hashable, list[Rollout]] = defaultdict(list)
        for rollout in of_step:
            by_prompt[rollout.prompt].append(rollout)
        groups = list(by_prompt.values())
        for first in range(0, len(groups), _CONCURRENT_GROUPS):
            yield [rollout for group in groups[first : first + _CONCURRENT_GROUPS] for rollout in group]


def _replay_waves(waves: list[list[Rollout]], config: SpeculationConfig, counts: Counts) -> None:
    rollouts = [rollout for wave in waves for rollout in wave]
    lengths = [len(rollout.tokens) for rollout in rollouts]
    tokens = np.concatenate([np.asarray(rollout.tokens, np.int64) for rollout in rollouts])
    sources, correct = map(np.concatenate, zip(*(own_drafts(each, config) for each in rollouts), strict=True))
    outputs = _outputs(waves)
    own = sources[outputs.position]
    matched = np.where(own >= 0, _matched(tokens, outputs, outputs.first + own, outputs.first), 0)
    best = np.full(len(own), -1)
    for size, entries in _candidates(tokens, outputs):
        more = _matched(tokens, outputs, outputs.position[entries], outputs.first[entries])
        wins = (entries >= 0) & (more >= size) & (more > matched)
        best[wins], matched[wins] = entries[wins], more[wins]
    positions, entries = outputs.position[best >= 0], best[best >= 0]
    found, is_right = sources >= 0, np.ones(len(positions), bool)
    found[positions], correct[positions] = True, 0
    for offset in range(config.num_speculative_tokens):
        drafted = outputs.position[entries] + offset
        is_right &= drafted < outputs.chunk_end[entries]
        is_right &= tokens.take(drafted, mode="clip") == tokens.take(positions + offset, mode="clip")
        correct[positions] += is_right
    for rollout, length, end in zip(rollouts, lengths, np.cumsum(lengths), strict=True):
        counts.add(rollout, found[end - length : end].tolist(), correct[end - length : end].tolist())


def _outputs(waves: list[list[Rollout]]) -> _Outputs:
    turns: list[tuple[int, ...]] = []
    prompts: dict[Hashable, int] = {}
    first = wave_start = 0
    for wave in waves:
        wave_end = wave_start
        for rollout in wave:
            now, prompt = wave_start, prompts.setdefault(rollout.prompt, len(prompts) + 1)
            for start, end in rollout.turns:
                turns.append((first + start, end - start, first, prompt, now))
                now += end - start
            first, wave_end = first + len(rollout.tokens), max(wave_end, now)
        wave_start = wave_end + DELIVERY_DELAY_TOKENS
    table = np.array(turns, np.int64)
    sizes = table[:, 1]
    start, size, firsts, numbers, started_at = np.repeat(table, sizes, axis=0).T
    place = np.arange(len(start)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    chunk_end = np.minimum(size, (place // CHUNK_TOKENS + 1) * CHUNK_TOKENS)
    delivered_at = started_at + chunk_end + DELIVERY_DELAY_TOKENS
    return _Outputs(start + place, firsts, start + chunk_end, numbers, started_at + place, delivered_at)


def _candidates(tokens: _Ints, outputs: _Outputs) -> Iterator[tuple[int, _Ints]]:
    """Yield each n-gram size, first within the prompt and then over all prompts, with its latest occurrences.

    An occurrence is the index of an output that had been delivered by then, or -1.
    """
    hashes: dict[int, npt.NDArray[np.uint64]] = {0: np.zeros(len(outputs.position), np.uint64)}
    for n in range(1, WINDOW_TOKENS + 1):
        mixed = (
            hashes[n - 1] + tokens[np.maximum(outputs.position - n, outputs.first)].astype(np.uint64)
        ) * _MIXER
        hashes[n] = mixed ^ (mixed >> np.uint64(29))
    horizon = int(outputs.delivered_at.max()) + 1
    for prompt in (outputs.prompt.astype(np.uint64) * _MIXER, np.uint64(0)):
        for size in NGRAM_SIZES:
            keys = np.unique(hashes[size] + prompt, return_inverse=True)[1]
            stored = keys * horizon + outputs.delivered_at
            order = np.argsort(stored, kind="stable")
            latest = np.searchsorted(stored[order], keys * horizon + outputs.sampled_at, "right") - 1
            yield size, np.where((latest >= 0) & (keys[order[latest]] == keys), order[latest], -1)


def _matched(tokens: _Ints, outputs: _Outputs, sources: _Ints, firsts: _Ints) -> _Ints:
    """Count the tokens before each output that equal those before its source, whose rollout starts at `firsts`."""
    matched, alive = np.zeros(len(sources), np.int64), np.arange(len(sources))
    for n in range(1, WINDOW_TOKENS + 1):
        ours = tokens[np.maximum(outputs.position[alive] - n, outputs.first[alive])]
        alive = alive[ours == tokens[np.maximum(sources[alive] - n, firsts[alive])]]
        matched[alive] = n
    return matched
