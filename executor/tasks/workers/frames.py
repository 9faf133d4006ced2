"""The wire format between the driver and a worker process, and the worker's end of their connection.

A frame has a request id, a length and a body. Requests are pickles, and a request of None cancels the earlier
one with its id. Replies are JSON, because a worker may run a model's code, so the driver must not unpickle
them. This file uses only the standard library, so that a worker in any Python environment can run it by path.
"""

import contextlib
import json
import os
import pickle
import socket
import struct
from collections.abc import Awaitable, Callable
from typing import Any

DRIVER_VARIABLE = "LIBRA_WORKER_DRIVER"
"""The environment variable that gives a worker on another node the driver's address, port and secret."""
MAX_BODY_BYTES = 2**32 - 1
_HEADER = struct.Struct("!QI")


def request_frame(request_id: int, request: Any) -> bytes:
    """Encode a request from the driver to a worker."""
    body = pickle.dumps(request)
    return _HEADER.pack(request_id, len(body)) + body


def reply_frame(request_id: int, reply: Any) -> bytes:
    """Encode a worker's reply to the request `request_id`."""
    body = json.dumps(reply).encode()
    return _HEADER.pack(request_id, len(body)) + body


async def read_frame(
    read_exactly: Callable[[int], Awaitable[bytes]], max_bytes: int = MAX_BODY_BYTES
) -> tuple[int, bytes]:
    """Read a frame without blocking the event loop, and return its request id and body.

    Raises:
        EOFError: If the connection has closed.
        ValueError: If the body is longer than `max_bytes`.
    """
    request_id, length = _HEADER.unpack(await read_exactly(_HEADER.size))
    if length > max_bytes:
        raise ValueError(f"a frame of {length} bytes exceeds the limit of {max_bytes}")
    return request_id, await read_exactly(length)


def receive_frame(connection: socket.socket) -> tuple[int, bytes]:
    """Read a frame from a blocking socket, and return its request id and body. Raises EOFError at its end."""

    def read_exactly(count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            if not (more := connection.recv(count - len(data))):
                raise EOFError
            data += more
        return bytes(data)

    request_id, length = _HEADER.unpack(read_exactly(_HEADER.size))
    return request_id, read_exactly(length)


def connect() -> socket.socket:
    """Return this worker's connection to the driver, which no program that the worker starts inherits.

    A local worker gets the connection as its stdin, and then reads /dev/null instead. Nothing that a worker
    prints reaches the connection.
    """
    if target := os.environ.pop(DRIVER_VARIABLE, ""):
        address, port, secret = target.split()
        connection = socket.create_connection((address, int(port)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(secret.encode())
    else:
        connection = socket.socket(fileno=os.dup(0))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    return connection


def serve(start: Callable[[Any], Any], answer: Callable[[Any], Any]) -> None:
    """Run a worker of a `WorkerPool` until the driver closes the connection.

    Args:
        start: Handles the first request, which initializes the worker. It returns an error message on failure.
        answer: Takes each later request, and returns the reply.
    """
    with connect() as connection, contextlib.suppress(ConnectionError, EOFError):
        # A fork that outlived this worker would hide its death from the driver.
        os.register_at_fork(after_in_child=connection.close)
        handle = start
        while True:
            request_id, body = receive_frame(connection)
            connection.sendall(reply_frame(request_id, handle(pickle.loads(body))))
            handle = answer
