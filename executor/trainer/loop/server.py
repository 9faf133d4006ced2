"""The HTTP server on trainer rank 0, which receives the driver's commands."""

import contextlib
import json
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from executor.system import access
from executor.trainer.common.transfer import DirectTransfer
from libra.core.errors import UserError

COLLECTIVE = (
    "step",
    "accumulate",
    "publish",
    "empty_cache",
    "open_handover",
    "hand_over",
    "write_kept",
    "save",
    "begin_save",
    "push",
    "weight_info",
    "logprobs",
    "score_written",
    "stop",
    "invite",
    "admit",
    "dismiss",
    "fetch",
    "rest",
)
_MAX_BODY_BYTES = 16 * 1024**3


class Command(NamedTuple):
    """A command for all trainer ranks. `body` contains non-JSON data, such as a batch."""

    name: str
    arguments: dict[str, Any]
    body: bytes


class Server:
    """The HTTP server on trainer rank 0, which responds to each command once it completes.

    Commands for all ranks are queued in order. Rank-0 commands (health, members, opening or aborting a weight
    broadcast group, awaiting a checkpoint) bypass the queue. Errors are one line of JSON, with status 400 if
    the user can fix them.

    Args:
        health: Returns the response to `GET /health`.
        secret: The access token that all other requests must carry.
        members: Reports the active and lost temporary trainer replicas (`executor.trainer.hybrid`).
    """

    def __init__(
        self,
        host: str,
        port: int,
        transfer: DirectTransfer,
        health: Callable[[], dict[str, Any]],
        finish_save: Callable[[], None] = lambda: None,
        secret: str = "",
        members: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        self._queue: queue.Queue[tuple[Command, Future[Any]]] = queue.Queue()
        self._transfer = transfer
        self._health = health
        self.secret = secret
        self._finish_save = finish_save
        self._members = members
        server = self

        class Handler(_Handler):
            owner = server

        self._http = ThreadingHTTPServer((host, port), Handler)
        threading.Thread(target=self._http.serve_forever, daemon=True, name="http").start()

    def next(self, timeout_s: float) -> tuple[Command, Future[Any]] | None:
        """Return the next queued command and the future for its result, or None after `timeout_s`."""
        try:
            return self._queue.get(timeout=timeout_s)
        except queue.Empty:
            return None

    def close(self) -> None:
        """Shut down the HTTP server."""
        self._http.shutdown()
        self._http.server_close()

    def answer(self, name: str, arguments: dict[str, Any], body: bytes) -> Any:
        """Execute one request and return its result as bytes or a JSON-serializable value."""
        transfer = self._transfer
        if name in COLLECTIVE:
            future: Future[Any] = Future()
            self._queue.put((Command(name, arguments, body), future))
            return future.result()
        if name == "health":
            return self._health()
        if name == "members":
            return self._members()
        if name == "finish_save":
            self._finish_save()
            return {}
        if name == "init_direct":
            transfer.init(**arguments)
            return {}
        if name == "abort_direct":
            transfer.abort(**arguments)
            return {}
        raise UserError(f"trainer: no command {name!r}")


class _Handler(BaseHTTPRequestHandler):
    """An HTTP handler that reads a command from the path, JSON arguments from a header, and a raw body."""

    owner: Server
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self._serve()

    def do_POST(self) -> None:
        self._serve()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress per-request logging, which would bury errors in the log."""

    def _serve(self) -> None:
        path, authorization = urlsplit(self.path).path, self.headers.get("Authorization", "").encode()
        if self.owner.secret and not access.admits(self.owner.secret, path, authorization):
            self.close_connection = True  # The request body is left unread.
            self._reply(401, {"error": f"trainer: {access.REFUSAL}"})
            return
        try:
            length = int(self.headers.get("Content-Length") or 0)
            if not 0 <= length <= (0 if path == "/health" else _MAX_BODY_BYTES):
                raise UserError(f"trainer: a body of {length} bytes is too large")
            body = self.rfile.read(length)
            arguments = json.loads(self.headers.get("X-Arguments") or "{}")
            result = self.owner.answer(path.strip("/"), arguments, body)
            self._reply(200, result)
        except UserError as error:
            self._reply(400, {"error": str(error)})
        except Exception as error:
            self._reply(
                500, {"error": f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}"}
            )

    def _reply(self, status: int, result: Any) -> None:
        data = result if isinstance(result, bytes) else json.dumps(result).encode()
        with contextlib.suppress(ConnectionError):  # The client has disconnected.
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            if self.close_connection:
                self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(data)
