"""The mock engine behind the fake vLLM server: generation, timing, prefix cache and KV transfer.

Tokens are a deterministic function of context and weights, so a resumed turn continues identically and new
weights take effect immediately. Token rates apply to each request separately.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from executor.engines.vllm_plugins import kv_files
from executor.engines.vllm_plugins.kv_files import FETCH, PARK, VERSION, Note


@dataclass(frozen=True, slots=True)
class FakeConfig:
    """Settings for the mock vLLM engine.

    Attributes:
        tokens_per_s: The decode rate per request.
        prefill_tokens_per_s: The prefill rate per request.
        generate: Whether to serve `/inference/v1/generate`, as newer vLLM does.
        versions: Whether to report weight versions, as newer vLLM does.
        kv_folder: The folder through which engines exchange KV caches, as in
            `executor.engines.vllm_plugins.kv_connector`. A mock cache takes one byte per token.
        ends_turns: Whether the finish reason at the token limit is "stop" instead of "length". This gives
            tests complete turns of a known length.
    """

    max_model_len: int = 4096
    max_num_seqs: int = 256
    block_size: int = 16
    num_blocks: int = 4096
    vocab_size: int = 512
    stream_interval_tokens: int = 16
    tokens_per_s: float = float("inf")
    prefill_tokens_per_s: float = float("inf")
    generate: bool = True
    versions: bool = True
    kv_folder: str = ""
    ends_turns: bool = False


@dataclass(slots=True)
class Faults:
    """Faults to inject into the fake server, which can be changed while it runs.

    Attributes:
        unhealthy: Whether `/health` returns 503.
        hang: Whether all requests hang.
        break_after_tokens: Cut streams off after this many tokens, without an end marker.
        error_after_tokens: End streams with an error message after this many tokens.
        refuse: An HTTP error status for every generate request.
        stuck: Paths that never respond.
        slow: Response delays in seconds, by path.
        failing: Paths that return 500.
    """

    unhealthy: bool = False
    hang: bool = False
    break_after_tokens: int | None = None
    error_after_tokens: int | None = None
    refuse: int | None = None
    stuck: set[str] = field(default_factory=set)
    slow: dict[str, float] = field(default_factory=dict)
    failing: set[str] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class Stream:
    """An in-flight generation request to the mock engine.

    Attributes:
        wake: An event that interrupts the request's wait, such as after a pause or an abort.
    """

    request_id: str
    context: list[int]
    num_prompt: int
    max_tokens: int
    stop: frozenset[int]
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    aborted: bool = False
    cached_tokens: int = 0
    spans: list[list[object]] = field(default_factory=list)  # [weight version, first output index]
    queue_s: float = 0.0
    stop_strings: Sequence[list[int]] = ()  # As token ids.

    @property
    def num_output(self) -> int:
        """The number of tokens generated so far."""
        return len(self.context) - self.num_prompt

    def at_stop_string(self) -> bool:
        """Return whether the output ends with a stop string."""
        return any(
            len(end) <= self.num_output and self.context[-len(end) :] == end for end in self.stop_strings
        )

    def version_spans(self) -> list[dict[str, object]]:
        """Return the range of output tokens that each weight version generated, in vLLM's format."""
        if not self.spans:  # The request was aborted before it started.
            return []
        ends = [span[1] for span in self.spans[1:]] + [self.num_output]
        return [
            {"version": span[0], "start": span[1], "end": end}
            for span, end in zip(self.spans, ends, strict=True)
        ]


def next_token(context: Sequence[int], weights: int, vocab_size: int) -> int:
    """Return the mock model's next token, a deterministic function of context and weights."""
    return (31 * context[-1] + 7 * len(context) + 13 * weights + 5) % vocab_size


def logprob_of(token: int) -> float:
    """Return a fake log-prob that depends only on the token id. It is near 0, since the mock is deterministic."""
    return -(token % 8 + 1) / 1024


class FakeEngine:
    """A mock vLLM engine that streams deterministic tokens at a configured rate.

    Attributes:
        hold_after_tokens: Streams stall after this many output tokens, until it is reset to None.
    """

    def __init__(self, config: FakeConfig) -> None:
        self.config = config
        self.weights = 0
        self.version = "default"
        self.paused = False
        self.hold_after_tokens: int | None = None
        self.running: dict[str, Stream] = {}
        self.num_waiting = 0
        self.num_preemptions = 0
        self.prefix_queries = 0
        self.prefix_hits = 0
        self.num_generated = 0
        self._slots = asyncio.Semaphore(config.max_num_seqs)
        self._blocks: set[int] = set()

    def wake_all(self) -> None:
        """Make every in-flight request recheck whether it may continue generating."""
        for sequence in self.running.values():
            sequence.wake.set()

    def hold(self, after_tokens: int | None) -> None:
        """Stall each request after `after_tokens` output tokens, or release all requests if None."""
        self.hold_after_tokens = after_tokens
        self.wake_all()

    def set_paused(self, paused: bool) -> None:
        """Pause or resume generation."""
        self.paused = paused
        self.wake_all()

    def abort(self, request_ids: Sequence[str]) -> None:
        """Abort the given requests, ignoring unknown ids as vLLM does."""
        for request_id in request_ids:
            sequence = self.running.get(request_id)
            if sequence is not None:
                sequence.aborted = True
                sequence.wake.set()

    def reset_prefix_cache(self) -> None:
        """Clear the prefix cache, and count running requests as preempted."""
        self._blocks.clear()
        self.num_preemptions += len(self.running)

    async def run(self, sequence: Stream) -> AsyncGenerator[tuple[list[int], str | None], None]:
        """Generate a response, yielding (new tokens, finish reason). The reason is None until the end."""
        loop = asyncio.get_running_loop()
        self.running[sequence.request_id] = sequence
        queued_s = loop.time()
        self.num_waiting += 1
        is_waiting = True
        try:
            async with self._slots:
                self.num_waiting -= 1
                is_waiting = False
                sequence.queue_s = loop.time() - queued_s
                try:
                    async for item in self._steps(sequence, loop):
                        yield item
                finally:
                    self._cache_prefix(sequence.context)
        finally:
            self.num_waiting -= is_waiting
            self.running.pop(sequence.request_id, None)

    async def _steps(
        self, sequence: Stream, loop: asyncio.AbstractEventLoop
    ) -> AsyncGenerator[tuple[list[int], str | None], None]:
        config = self.config
        sequence.cached_tokens = self._lookup(sequence.context)
        due_s = loop.time() + (sequence.num_prompt - sequence.cached_tokens) / config.prefill_tokens_per_s
        unsent: list[int] = []
        while True:
            due_s = await self._wait_until_due(sequence, due_s, loop)
            if sequence.aborted:
                yield unsent, "abort"
                return
            count = 1 if not sequence.num_output else config.stream_interval_tokens
            count = min(count, sequence.max_tokens - sequence.num_output)
            if self.hold_after_tokens is not None:
                count = min(count, max(1, self.hold_after_tokens - sequence.num_output))
            reason = self._generate(sequence, count, unsent)
            due_s += count / config.tokens_per_s
            yield unsent, reason
            if reason is not None:
                return
            unsent = []

    async def _wait_until_due(self, sequence: Stream, due_s: float, loop: asyncio.AbstractEventLoop) -> float:
        """Wait until the request's next tokens are due, and return `due_s` plus any time spent paused."""
        while not sequence.aborted:
            hold = self.hold_after_tokens
            if self.paused or (hold is not None and sequence.num_output >= hold):
                stopped_s = loop.time()
                await sequence.wake.wait()
                sequence.wake.clear()
                due_s = max(due_s, loop.time()) if due_s < stopped_s else due_s + loop.time() - stopped_s
                continue
            delay_s = due_s - loop.time()
            if delay_s <= 0:
                await asyncio.sleep(0)
                return due_s
            timer = loop.call_later(delay_s, sequence.wake.set)
            await sequence.wake.wait()
            timer.cancel()
            sequence.wake.clear()
        return due_s

    def _generate(self, sequence: Stream, count: int, unsent: list[int]) -> str | None:
        if not sequence.spans or sequence.spans[-1][0] != self.version:
            sequence.spans.append([self.version, sequence.num_output])
        for _ in range(count):
            token = next_token(sequence.context, self.weights, self.config.vocab_size)
            sequence.context.append(token)
            unsent.append(token)
            self.num_generated += 1
            if token in sequence.stop or (sequence.stop_strings and sequence.at_stop_string()):
                return "stop"
        if sequence.num_output < sequence.max_tokens:
            return None
        return "stop" if self.config.ends_turns else "length"

    def _hashes(self, context: Sequence[int]) -> list[int]:
        size, value, hashes = self.config.block_size, 0, []
        for start in range(0, len(context) - size + 1, size):
            value = hash((value, tuple(context[start : start + size])))
            hashes.append(value)
        return hashes

    def _lookup(self, context: Sequence[int]) -> int:
        """Return how many leading tokens of `context` are cached, and update the hit counters.

        The last token is always recomputed, so it never counts.
        """
        hits = 0
        for value in self._hashes(context[:-1]):
            if value not in self._blocks:
                break
            hits += self.config.block_size
        self.prefix_queries += len(context)
        self.prefix_hits += hits
        return hits

    def take_up(self, context: Sequence[int]) -> None:
        """Add the full blocks of `context` to the prefix cache."""
        self._blocks.update(self._hashes(context))

    def cached(self, context: Sequence[int]) -> int:
        """Return how many leading tokens of `context[:-1]` are cached, without counting a cache hit."""
        queries, hits = self.prefix_queries, self.prefix_hits
        found = self._lookup(context)
        self.prefix_queries, self.prefix_hits = queries, hits
        return found

    def _cache_prefix(self, context: Sequence[int]) -> None:
        self._blocks.update(self._hashes(context[:-1]))


def hand_over(engine: FakeEngine, transfer: Mapping[str, Any], prompt: Sequence[int]) -> None:
    """Export or import a prompt's KV cache, as the request's `kv_transfer_params` specify.

    This happens when the request arrives, not when it is scheduled.
    """
    folder, cached = Path(engine.config.kv_folder), engine.cached(prompt)
    if PARK in transfer and cached:
        mark, weights = kv_files.digest(prompt[:cached]), transfer[VERSION]
        note = Note(mark, cached, cached, weights, engine.config.block_size, tp=1)
        kv_files.write_note(folder, transfer[PARK], 0, note)
    name = transfer.get(FETCH, "")
    note = kv_files.read_note(folder, name) if name else None
    if note is not None and note.digest == kv_files.digest(prompt[: note.num_tokens]):
        engine.take_up(prompt[: note.num_tokens])
        taken = max(0, note.num_tokens - cached)
        kv_files.taken_path(folder, name).write_text(str(taken), encoding="utf-8")
