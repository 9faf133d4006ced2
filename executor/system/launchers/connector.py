"""An HTTP connector that waits out a short network outage."""

import asyncio
import errno
from typing import Any, Final

import aiohttp
from aiohttp.connector import Connection

_NO_ROUTE: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT)
_PAUSE_S: Final = 0.5


class PatientConnector(aiohttp.TCPConnector):
    """An aiohttp connector that retries for `patience_s` seconds while the host is unreachable.

    Nothing has been sent at that point, so no request can run twice. A refused connection fails immediately.
    """

    def __init__(self, patience_s: float, **options: Any) -> None:
        super().__init__(**options)
        self._patience_s = patience_s

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        """Connect with retries, raising the last error if all attempts fail."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._patience_s
        while True:
            try:
                return await super().connect(*args, **kwargs)
            except OSError as error:
                if clock() >= deadline or not (isinstance(error, TimeoutError) or error.errno in _NO_ROUTE):
                    raise
            await asyncio.sleep(_PAUSE_S)
