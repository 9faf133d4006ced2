"""Retries Hugging Face Hub requests after rate limits and temporary server errors."""

import re
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

_PAUSES_S: Final = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
_LONGEST_PAUSE_S: Final = 300.0
"""The longest wait that the Hub may ask for. It counts requests in windows of five minutes."""
_SPENT_WINDOW: Final = re.compile(r";\s*r\s*=\s*0\s*;\s*t\s*=\s*(\d+)")
"""A `RateLimit` header with no request left, such as `"api";r=0;t=55`, and the seconds until its window ends."""


def retried[ResultT](request: Callable[[], ResultT]) -> ResultT:
    """Call `request`, retrying with backoff after HTTP 429 or 5xx. Other errors and the final failure propagate."""
    for pause_s in _PAUSES_S:
        try:
            return request()
        except Exception as error:  # The Hub client's exception types vary by release.
            if (response := passing_refusal(error)) is None:
                raise
            time.sleep(max(pause_s, min(_asked_wait_s(response.headers), _LONGEST_PAUSE_S)))
    return request()


def _asked_wait_s(headers: Mapping[str, str]) -> float:
    waits = [headers.get("Retry-After", ""), *_SPENT_WINDOW.findall(headers.get("RateLimit", ""))]
    return max((float(each) for each in waits if each.isdecimal()), default=0.0)


def passing_refusal(error: BaseException | None) -> Any:
    """Return the response with status 429 or 5xx that caused `error`, or None."""
    while error is not None:
        response = getattr(error, "response", None)
        status = getattr(response, "status_code", None) or 0
        if status == 429 or status >= 500:
            return response
        error = error.__cause__
    return None
