"""Retries Hugging Face Hub requests after rate limits and temporary server errors."""

import time
from collections.abc import Callable
from typing import Any, Final

_PAUSES_S: Final = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
_LONGEST_PAUSE_S: Final = 300.0
"""The longest `Retry-After` that is obeyed. The Hub counts requests in windows of five minutes."""


def retried[ResultT](request: Callable[[], ResultT]) -> ResultT:
    """Call `request`, retrying with backoff after HTTP 429 or 5xx. Other errors and the final failure propagate."""
    for pause_s in _PAUSES_S:
        try:
            return request()
        except Exception as error:  # The Hub client's exception types vary by release.
            if (response := passing_refusal(error)) is None:
                raise
            asked = str(response.headers.get("Retry-After", ""))
            time.sleep(min(float(asked), _LONGEST_PAUSE_S) if asked.isdecimal() else pause_s)
    return request()


def passing_refusal(error: BaseException | None) -> Any:
    """Return the response with status 429 or 5xx that caused `error`, or None."""
    while error is not None:
        response = getattr(error, "response", None)
        status = getattr(response, "status_code", None) or 0
        if status == 429 or status >= 500:
            return response
        error = error.__cause__
    return None
