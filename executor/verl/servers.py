"""Polling of verl's inference servers for their vLLM metrics."""

import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from http.client import HTTPException
from typing import Final, NamedTuple

from executor.engines.http.cache_report import CacheReport
from executor.engines.http.metrics import EngineMetrics, read_cache, read_metrics

_TIMEOUT_S: Final = 2.0
_WITHOUT_PROXY: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Poll(NamedTuple):
    """A snapshot of the servers in verl's load balancer, with metrics for those that responded."""

    servers: Sequence[str]
    metrics: dict[str, EngineMetrics]
    caches: dict[str, CacheReport | None]


def poll(servers: Sequence[str], *, reads_counters: bool) -> Poll:
    """Fetch each `host:port` server's vLLM metrics if `reads_counters` is true. This call blocks."""
    found = Poll(servers, {}, {})
    for server in servers if reads_counters else ():
        with suppress(OSError, HTTPException):
            with _WITHOUT_PROXY.open(f"http://{server}/metrics", timeout=_TIMEOUT_S) as response:
                text = response.read().decode(errors="replace")
            found.metrics[server] = read_metrics(text)
            found.caches[server] = read_cache(text)
    return found
