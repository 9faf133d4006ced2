"""Estimates speculative decoding acceptance by replaying vLLM's n-gram proposers on sampled tokens.

These drafts are deterministic, so rejection sampling accepts a draft token as often as it equals the sampled
token. The replay is therefore unbiased at the rollouts' temperature, whether or not they were generated with
speculation.

For drafts copied from other rollouts, the replay models one replica that serves the GRPO groups in train step
order, a few at a time. Concurrent sequences advance at the same rate. Their output is shared in chunks after a
delay, and only then can others draft from it. `libra/cost/serving/group_drafts.py` describes the mechanism.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.cost.serving.group_drafts import CHUNK_TOKENS, DELIVERY_DELAY_TOKENS, NGRAM_SIZES, WINDOW_TOKENS
from libra.cost.serving.speculation import AcceptanceConfig, SpeculationConfig

_Ints = npt.NDArray[np.int64]

_CONCURRENT_GROUPS: Final = 8
_POOL_TOKENS: Final = 2**20
"""The replay clears its pool of draft sources after this many tokens. A real engine's index keeps most
entries for longer.
"""
_HASH_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)


class Rollout(NamedTuple):
    """A trajectory's tokens, with the (start, end) positions of each turn's output.

    Rollouts of the same `prompt` in the same train `step` form a GRPO group.
    """

    tokens: Sequence[int]
    turns: Sequence[tuple[int, int]]
    prompt: Hashable = None
    step: int = 0


@dataclass
class Counts:
    """The totals from replaying speculative decoding on recorded rollouts.

    Attributes:
        decoded: The output tokens, except each turn's first, which comes from the prefill.
        context_tokens: The sum of the decoded tokens' context lengths.
        steps: Entry i is the number of decode steps needed with drafts of i + 1 tokens.
        drafts: Entry i is how many of `steps[i]` had a draft, because an n-gram matched.
    """

    num_rollouts: int = 0
    decoded: int = 0
    context_tokens: int = 0
    steps: list[int] = field(default_factory=list[int])
    drafts: list[int] = field(default_factory=list[int])

    @classmethod
    def empty(cls, config: SpeculationConfig) -> "Counts":
        """Return zero totals for draft lengths 1 to `config.num_speculative_tokens`."""
        return cls(steps=[0] * config.num_speculative_tokens, drafts=[0] * config.num_speculative_tokens)

    def add(self, rollout: Rollout, found: list[bool], correct: list[int]) -> None:
        """Add one rollout to the totals.

        Args:
            found: Whether a draft exists at each position.
            correct: The number of correct leading tokens in each position's draft.
        """
        turns = [(start + 1, end) for start, end in rollout.turns if end > start + 1]
        self.num_rollouts += bool(turns)
        for start, end in turns:
            self.decoded += end - start
            self.context_tokens += (start + end - 1) * (end - start) // 2
            for index in range(len(self.steps)):
                position = start
                while position < end:
                    self.steps[index] += 1
                    self.drafts[index] += found[position]
                    position += 1 + min(correct[position], index + 1)

    def acceptance(self, measured_on: str) -> AcceptanceConfig:
        """Convert the totals to an `AcceptanceConfig`. At least one token must have been decoded."""
        return AcceptanceConfig(
            accepted_tokens=tuple(round(self.decoded / steps - 1, 3) for steps in self.steps),
            draft_rate=round(sum(self.drafts) / sum(self.steps), 3),
            context_tokens=round(self.context_tokens / self.decoded),
            measured_on=measured_on,
        )


def replay(rollouts: Iterable[Rollout], config: SpeculationConfig) -> Counts:
    """Replay n-gram speculative decoding on the rollouts, at every draft length up to the configured one."""
    counts = Counts.empty(config)
    for rollout in rollouts:
        sources, correct = _own_drafts(rollout, config)
        counts.add(rollout, (sources >= 0).tolist(), correct.tolist())
    return counts


def _own_drafts(rollout: Rollout, config: SpeculationConfig) -> tuple[_Ints, _Ints]:
    """Replay vLLM's n-gram proposer, which copies drafts from earlier in the same rollout.

    Returns:
        Two arrays over token positions: where the draft is copied from (-1 if there is none), and how many of
            its leading tokens are correct.
    """
    tokens = np.asarray(rollout.tokens, np.int64)
    sources = _draft_sources(tokens, config)
    return sources, _correct_tokens(tokens, sources, config)


def _draft_sources(tokens: _Ints, config: SpeculationConfig) -> _Ints:
    """Return the position from which each position's n-gram draft is copied, or -1 if nothing matches.

    The longest matching n-gram wins. `ngram` uses its earliest occurrence, and `ngram_gpu` its latest.
    """
    sources = np.full(len(tokens), -1)
    grams = np.zeros(len(tokens), np.int64)  # grams[i] identifies the n-gram that starts at i.
    for n in range(1, min(config.prompt_lookup_max, len(tokens) - 1) + 1):
        keys = grams[: len(tokens) - n] * (int(tokens.max()) + 1) + tokens[n - 1 : -1]
        _, earliest, grams = np.unique(keys, return_index=True, return_inverse=True)
        if n < config.prompt_lookup_min:
            continue
        order = np.argsort(grams, kind="stable")
        repeats = grams[order[1:]] == grams[order[:-1]]
        later, before = order[1:][repeats], order[:-1][repeats]
        sources[later + n] = (earliest[grams[later]] if config.method == "ngram" else before) + n
    return sources


def _correct_tokens(tokens: _Ints, sources: _Ints, config: SpeculationConfig) -> _Ints:
    """Return how many leading tokens of each position's full-length draft equal the sampled tokens."""
    positions, last = np.arange(len(tokens)), len(tokens) - 1
    # `ngram_gpu` pads its drafts with the last token.
    filler = tokens[positions - 1] if config.method == "ngram_gpu" else -1
    correct, is_right = np.zeros(len(tokens), np.int64), np.ones(len(tokens), bool)
    for offset in range(config.num_speculative_tokens):
        is_known = (sources >= 0) & (sources + offset < positions)
        drafted = np.where(is_known, tokens[np.minimum(sources + offset, last)], filler)
        is_right &= drafted == tokens[np.minimum(positions + offset, last)]
        correct += is_right
    return correct


class _Outputs(NamedTuple):
    """Arrays with one entry per sampled token of a set of concatenated rollouts.

    Rollouts share their output in chunks, so that others can copy speculative drafts from it.

    Attributes:
        first: The position at which the token's rollout starts.
        chunk_end: The position just after the token's chunk.
        sampled_at: When the token is sampled. Time is measured in tokens sampled per sequence.
        delivered_at: When its chunk becomes available for drafting.
    """

    position: _Ints
    first: _Ints
    chunk_end: _Ints
    prompt: _Ints
    sampled_at: _Ints
    delivered_at: _Ints


def replay_groups(rollouts: Sequence[Rollout], config: SpeculationConfig) -> Counts:
    """Replay speculative decoding with drafts shared between rollouts, and return the acceptance totals.

    Every draft length up to `config.num_speculative_tokens` is replayed.
    """
    counts = Counts.empty(config)
    waves: list[list[Rollout]] = []
    num_tokens = 0
    for wave in _concurrent_batches(rollouts):
        waves.append(wave)
        num_tokens += sum(end - start for rollout in wave for start, end in rollout.turns)
        if num_tokens >= _POOL_TOKENS:
            _replay_batches(waves, config, counts)
            waves, num_tokens = [], 0
    if waves:
        _replay_batches(waves, config, counts)
    return counts


def _concurrent_batches(rollouts: Sequence[Rollout]) -> Iterator[list[Rollout]]:
    """Yield batches of rollouts that are generated concurrently, in step order."""
    sampled = (rollout for rollout in rollouts if any(end > start for start, end in rollout.turns))
    for _, of_step in groupby(sorted(sampled, key=lambda each: each.step), lambda each: each.step):
        by_prompt: dict[Hashable, list[Rollout]] = defaultdict(list)
        for rollout in of_step:
            by_prompt[rollout.prompt].append(rollout)
        groups = list(by_prompt.values())
        for first in range(0, len(groups), _CONCURRENT_GROUPS):
            yield [rollout for group in groups[first : first + _CONCURRENT_GROUPS] for rollout in group]


def _replay_batches(waves: list[list[Rollout]], config: SpeculationConfig, counts: Counts) -> None:
    rollouts = [rollout for wave in waves for rollout in wave]
    lengths = [len(rollout.tokens) for rollout in rollouts]
    tokens = np.concatenate([np.asarray(rollout.tokens, np.int64) for rollout in rollouts])
    sources, correct = map(
        np.concatenate, zip(*(_own_drafts(each, config) for each in rollouts), strict=True)
    )
    outputs = _outputs(waves)
    own = sources[outputs.position]
    matched = np.where(own >= 0, _match_lengths(tokens, outputs, outputs.first + own, outputs.first), 0)
    best = np.full(len(own), -1)
    for size, entries in _candidates(tokens, outputs):
        more = _match_lengths(tokens, outputs, outputs.position[entries], outputs.first[entries])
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
    """Find where each sampled token's draft could be copied from, by matching the n-gram before the token.

    Rollouts of the same prompt are searched first, and then all rollouts.

    Yields:
        An n-gram size, and for each token the index in `outputs` of the latest match that has been shared by
            then, or -1.
    """
    hashes: dict[int, npt.NDArray[np.uint64]] = {0: np.zeros(len(outputs.position), np.uint64)}
    for n in range(1, WINDOW_TOKENS + 1):
        mixed = (
            hashes[n - 1] + tokens[np.maximum(outputs.position - n, outputs.first)].astype(np.uint64)
        ) * _HASH_MULTIPLIER
        hashes[n] = mixed ^ (mixed >> np.uint64(29))
    horizon = int(outputs.delivered_at.max()) + 1
    for prompt in (outputs.prompt.astype(np.uint64) * _HASH_MULTIPLIER, np.uint64(0)):
        for size in NGRAM_SIZES:
            keys = np.unique(hashes[size] + prompt, return_inverse=True)[1]
            stored = keys * horizon + outputs.delivered_at
            order = np.argsort(stored, kind="stable")
            latest = np.searchsorted(stored[order], keys * horizon + outputs.sampled_at, "right") - 1
            yield size, np.where((latest >= 0) & (keys[order[latest]] == keys), order[latest], -1)


def _match_lengths(tokens: _Ints, outputs: _Outputs, sources: _Ints, firsts: _Ints) -> _Ints:
    """Return the length of the n-gram match behind each sampled token's draft, up to `WINDOW_TOKENS`.

    Args:
        sources: The position from which each draft is copied.
        firsts: The start of the rollout that contains each such position.
    """
    matched, alive = np.zeros(len(sources), np.int64), np.arange(len(sources))
    for n in range(1, WINDOW_TOKENS + 1):
        ours = tokens[np.maximum(outputs.position[alive] - n, outputs.first[alive])]
        alive = alive[ours == tokens[np.maximum(sources[alive] - n, firsts[alive])]]
        matched[alive] = n
    return matched
