"""The driver's end of a connection to a worker that handles many requests at once, on any node."""

import asyncio
import contextlib
import itertools
import json
from typing import Any, Final

from executor.system.launchers.base import Launcher, Node
from executor.system.launchers.reverse_connection import Connection
from executor.tasks.workers.frames import MAX_BODY_BYTES, read_frame, request_frame

_WATCH_S: Final = 1.0


class WorkerLost(Exception):
    """An error raised if a worker's connection ends before its reply.

    Attributes:
        status: The exit status of a pool's worker, or -N for signal N. It is None for other workers.
    """

    def __init__(self, status: int | None = None) -> None:
        self.status = status


class Channel:
    """Sends requests to one worker, and matches its replies to them in any order.

    A reply that is not JSON, or is longer than `max_reply_bytes`, ends the connection.
    """

    def __init__(self, connection: Connection, max_reply_bytes: int = MAX_BODY_BYTES) -> None:
        reader, self._writer = connection
        self._ids = itertools.count()
        self._pending: dict[int, asyncio.Future[Any]] = {}
        self._reading = asyncio.create_task(self._read(reader, max_reply_bytes), name="replies of a worker")

    @property
    def is_open(self) -> bool:
        """Whether the worker is still connected."""
        return not (self._reading.done() or self._writer.is_closing())

    @property
    def num_pending(self) -> int:
        """The number of requests without a reply, including cancelled ones that the worker is still stopping."""
        return len(self._pending)

    def close_when_lost(self, launcher: Launcher, node: Node) -> None:
        """Close the channel once the worker's node is lost, because an unresponsive node never closes it."""

        async def watch() -> None:
            while node in launcher.nodes:
                await asyncio.sleep(_WATCH_S)
            self.close()

        watching = asyncio.create_task(watch())
        self._reading.add_done_callback(lambda _: watching.cancel())

    async def ask(self, request: Any, limit_s: float | None = None) -> Any:
        """Send a request and return the reply. A timeout or cancellation tells the worker to stop the work.

        Raises:
            TimeoutError: If `limit_s` elapses.
            WorkerLost: If the connection ends first.
        """
        if not self.is_open:
            raise WorkerLost
        request_id = self.tell(request)
        reply = self._pending[request_id] = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([reply], timeout=limit_s)
        finally:
            if not reply.done():
                self._send(request_id, None)
        if not reply.done():
            raise TimeoutError
        if reply.cancelled():
            raise WorkerLost
        return reply.result()

    def tell(self, request: Any) -> int:
        """Send a request whose reply is ignored, and return its id. A lost worker is not an error."""
        self._send(request_id := next(self._ids), request)
        return request_id

    async def wait_idle(self, limit_s: float) -> None:
        """Wait at most `limit_s` for the replies to all pending requests."""
        if self._pending:
            await asyncio.wait(self._pending.values(), timeout=limit_s)

    async def shut_down(self, limit_s: float) -> None:
        """Tell the worker that no request follows, and give it `limit_s` to clean up and disconnect."""
        try:
            with contextlib.suppress(OSError):
                self._writer.write_eof()
            await asyncio.wait([self._reading], timeout=limit_s)
        finally:
            self.close()

    def close(self) -> None:
        """Close the connection at once. Pending requests raise `WorkerLost`."""
        self._writer.transport.abort()
        self._reading.cancel()
        while self._pending:
            self._pending.popitem()[1].cancel()

    def _send(self, request_id: int, request: Any) -> None:
        if self.is_open:
            self._writer.write(request_frame(request_id, request))

    async def _read(self, reader: asyncio.StreamReader, max_reply_bytes: int) -> None:
        try:
            with contextlib.suppress(OSError, EOFError, ValueError, RecursionError):
                while True:
                    request_id, body = await read_frame(reader.readexactly, max_reply_bytes)
                    reply = json.loads(body)
                    if (pending := self._pending.pop(request_id, None)) is not None:
                        pending.set_result(reply)
        finally:
            self.close()
