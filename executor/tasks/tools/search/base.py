"""The search backend interface, and the formatting of search results for the model.

A problem caused by the query is an ordinary failed or timed-out tool call. As with grep, finding nothing is a
failure. A broken backend raises EnvironmentFailed, so that the episode is not trained on.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


@dataclass(frozen=True, slots=True)
class Hit:
    """A search result: one page or passage. `url` is its address, or its ID in a corpus."""

    title: str
    text: str
    url: str = ""


class SearchError(Exception):
    """A failed search, with a one-line reason."""


class SearchTimeout(SearchError):
    """A search that took too long."""


class SearchBackend(Protocol):
    """The interface of a search engine behind the search tool. All backends return results in one format."""

    async def search(self, query: str, num_hits: int) -> list[Hit]:
        """Return up to `num_hits` results, best first. Raises SearchError or EnvironmentFailed."""
        ...

    async def check(self) -> str:
        """Test the backend for the `check` command and return a short description, or raise UserError."""
        ...

    async def close(self) -> None:
        """Release open resources. The backend may be used again afterwards."""
        ...


async def search_tool(
    backend: SearchBackend, query: str, *, num_hits: int, max_characters: int
) -> ToolResult:
    """Run a search and return it as a tool result, truncating each hit's text to `max_characters`."""
    clock = asyncio.get_running_loop().time
    begin_s = clock()
    try:
        hits = await backend.search(query, num_hits)
    except SearchTimeout as error:
        return ToolResult(ToolStatus.TIMEOUT, f"[search timed out: {error}]", clock() - begin_s)
    except SearchError as error:
        return ToolResult(ToolStatus.FAILURE, f"[search failed: {error}]", clock() - begin_s)
    status = ToolStatus.SUCCESS if hits else ToolStatus.FAILURE
    return ToolResult(status, shown(hits, max_characters), clock() - begin_s)


def shown(hits: Sequence[Hit], max_characters: int) -> str:
    """Format hits in Search-R1's style, `Doc 1 (Title: ...) text`, marking any truncation."""
    if not hits:
        return "[nothing found]"
    return "\n".join(
        f"Doc {number} (Title: {hit.title}) {_cut(' '.join(hit.text.split()), max_characters)}"
        for number, hit in enumerate(hits, 1)
    )


def _cut(text: str, max_characters: int) -> str:
    return text if len(text) <= max_characters else f"{text[:max_characters]} [...]"
