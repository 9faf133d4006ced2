"""Sharing of generated tokens between engines, which use them as drafts for speculative decoding.

A turn's output is sent in chunks while the turn is still running.
"""

import asyncio
import base64
import zlib
from array import array
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from executor.engines.errors import EngineError, EngineStartError, EngineUnreachable
from executor.engines.group_drafts.history import History, Outbox
from executor.engines.replica import RealReplica
from executor.engines.replica_state import ReplicaState
from executor.engines.turns import Turn
from executor.tasks.episodes import TurnPrompt
from libra.cost.serving.group_drafts import CHUNK_TOKENS, DELIVERY_PERIOD_S, WINDOW_TOKENS
from libra.cost.serving.speculation import KEY

_TIMEOUT_S: Final = 120.0


def request_suffix(prompt: TurnPrompt) -> str:
    """Return a request id suffix that identifies the prompt, so the engine can look up its draft tokens."""
    return f".prompt{_prompt_hash(prompt)}"


def _prompt_hash(prompt: TurnPrompt) -> int:
    return zlib.crc32(str(prompt.prompt_id).encode()) >> 1 or 1


@dataclass(slots=True)
class _Engine:
    state: ReplicaState
    outbox: Outbox = field(default_factory=Outbox)
    is_receiving: bool = False
    has_failed: bool = False


@dataclass(slots=True)
class _Stream:
    """A running turn's output that has not yet been shared as speculative drafts.

    Attributes:
        tokens: The unshared tokens, preceded by `WINDOW_TOKENS` tokens of context for n-gram matching.
    """

    group_id: int
    prompt: int
    outbox: Outbox
    tokens: list[int]
    num_messages: int = 0
    num_tokens: int = 0


class DraftExchange:
    """Sends each rollout's tokens to all engines that serve the same prompt, for speculative decoding.

    Args:
        spawn: Starts a background task that may last until the run ends.
        note: Logs a line for the user.
    """

    def __init__(
        self, spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[Any]"], note: Callable[[str], None]
    ) -> None:
        self._spawn, self._note = spawn, note
        self._history = History()
        self._engines: dict[RealReplica, _Engine] = {}
        self._streams: dict[Turn, _Stream] = {}
        self._ticking: asyncio.Task[Any] | None = None

    async def prepare(self, replica: RealReplica) -> None:
        """Make a new engine allocate storage for speculative draft tokens, or raise `EngineStartError`."""
        try:
            problem = await _send(replica, b"")
        except EngineError as error:
            problem = str(error)
        if problem:
            raise EngineStartError(
                f"{replica.name}: cannot take group drafts: {problem}; set {KEY}.group_drafts to false"
            )

    def begin(self, state: ReplicaState, replica: RealReplica, turn: Turn, prompt: TurnPrompt) -> None:
        """Start collecting a submitted turn's output, as speculative decoding drafts for its prompt's group.

        Args:
            life: The driver's state for `replica`, which outlasts engine restarts.
        """
        self._ticking = self._ticking or self._spawn(self._tick())
        if replica not in self._engines:
            self._engines[replica] = _Engine(state)
        context = prompt.token_ids
        window = [*context[:1]] * (WINDOW_TOKENS - len(context)) + [*context[-WINDOW_TOKENS:]]
        stream = _Stream(prompt.group_id, _prompt_hash(prompt), self._engines[replica].outbox, window)
        self._streams[turn] = stream
        self._history.share(stream.group_id, stream.prompt, stream.outbox, [])

    def end(self, turn: Turn, token_ids: Sequence[int]) -> None:
        """Queue a finished or failed turn's unsent tokens as drafts. `token_ids` is its full output."""
        stream = self._streams.pop(turn)
        self._append_and_share(stream, token_ids[stream.num_tokens :], 1)

    def _append_and_share(self, stream: _Stream, token_ids: Sequence[int], least: int) -> None:
        """Buffer a turn's new tokens, and queue them for the engines once at least `least` are waiting."""
        tokens, chunks = stream.tokens, []
        tokens += token_ids
        stream.num_tokens += len(token_ids)
        while len(tokens) >= WINDOW_TOKENS + least:
            chunks.append(array("i", [-stream.prompt, *tokens[: WINDOW_TOKENS + CHUNK_TOKENS]]).tobytes())
            del tokens[:CHUNK_TOKENS]
        if chunks:
            self._history.share(stream.group_id, stream.prompt, stream.outbox, chunks)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(DELIVERY_PERIOD_S)
            for turn, stream in self._streams.items():
                if (count := turn.generation.num_messages) > stream.num_messages:
                    self._append_and_share(
                        stream, turn.generation.token_ids_from(stream.num_messages), CHUNK_TOKENS
                    )
                    stream.num_messages = count
            for replica, engine in list(self._engines.items()):
                state = engine.state
                if state.replica is not replica:
                    self._engines.pop(replica).outbox.close()
                elif engine.outbox.num_bytes and not (
                    engine.is_receiving or replica.asleep or state.loading.locked()
                ):
                    engine.is_receiving = True
                    state.add_task(self._spawn(self._deliver(replica, engine)))

    async def _deliver(self, replica: RealReplica, engine: _Engine) -> None:
        try:
            problem = await _send(replica, engine.outbox.take())
        except EngineUnreachable as error:
            await replica.suspect()  # If the replica is lost, this task is cancelled.
            problem = str(error)
        except EngineError as error:
            problem = str(error)
        engine.is_receiving = False
        if problem and not engine.has_failed:
            engine.has_failed = True
            self._note(
                f"{replica.name}: a delivery of group drafts failed, and its tokens are skipped: {problem}"
            )


async def _send(replica: RealReplica, chunks: bytes) -> str:
    """Send encoded draft tokens to an engine, and return why it did not store them, or "".

    Raises `EngineError` if the request fails.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await replica.client.call_workers(
                "libra_add_drafts", chunks=base64.b64encode(chunks).decode()
            )
    except TimeoutError:
        return f"no answer within {_TIMEOUT_S:g} s"
