"""The per-run shared secret with which the engines and trainer authenticate the driver.

They receive the secret only through their environment.
"""

import hmac
import os
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, Final

SECRET_VARIABLE: Final = "LIBRA_RUN_SECRET"
REFUSAL: Final = "the request lacks this run's secret"


def new_secret() -> str:
    """Return a URL-safe secret with 256 random bits."""
    return secrets.token_urlsafe(32)


def headers(secret: str) -> dict[str, str]:
    """Return the HTTP authorization headers for a secret, or none if it is empty."""
    return {"Authorization": f"Bearer {secret}"} if secret else {}


def admits(secret: str, path: str, authorization: bytes) -> bool:
    """Return whether the `Authorization` header carries the secret, or `path` is the open `/health`."""
    return path == "/health" or hmac.compare_digest(authorization, f"Bearer {secret}".encode())


class RequireSecret:
    """ASGI middleware, for vLLM's `--middleware`, that rejects requests without the run's secret.

    vLLM's own API key does not protect the routes that change weights.
    """

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app, self._secret = app, os.environ.get(SECRET_VARIABLE, "")
        if not self._secret:
            raise RuntimeError(f"{SECRET_VARIABLE} is not set; set it to the key that clients will send")

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward an authorized request to the app, and reject any other."""
        authorization = dict(scope.get("headers", ())).get(b"authorization", b"")
        if scope["type"] == "lifespan" or admits(self._secret, scope["path"], authorization):
            await self._app(scope, receive, send)
        elif scope["type"] == "http":
            await send({"type": "http.response.start", "status": 401, "headers": [(b"connection", b"close")]})
            await send({"type": "http.response.body", "body": REFUSAL.encode()})
        else:
            await send({"type": "websocket.close"})
