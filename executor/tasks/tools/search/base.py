"""What a search finds, whoever searches; and how a model is shown it.

Guarantees that both backends give the same shape, and that a search is a tool call like any other: what the query
causes is a failed call or a time-out, and so is a search that finds nothing, as with grep. A backend that is out of
order raises EnvironmentFailed, so that the episode is not trained on.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


@dataclass(frozen=True, slots=True)
class Hit:
    """One page or passage. url: where it is, or its id in a corpus."""

    title: str
    text: str
    url: str = ""


class SearchError(Exception):
    """A search that did not work, and why, in one line."""


class SearchTimeout(SearchError):
    """A search that took too long."""


class SearchBackend(Protocol):
    """Who searches."""

    async def search(self, query: str, num_hits: int) -> list[Hit]:
        """The best hits first, at most `num_hits`. Raises SearchError or EnvironmentFailed."""
        ...

    async def check(self) -> str:
        """Search once, for `check`: what there is, in a few words. Raises UserError."""
        ...

    async def close(self) -> None:
        """End what it has open; it may be used again."""
        ...


async def search_tool(
    backend: SearchBackend, query: str, *, num_hits: int, max_characters: int
) -> ToolResult:
    """One call of the tool. max_characters: of each hit's text that is shown."""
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
    """As Search-R1 shows them: `Doc 1 (Title: ...) text`. What is cut off can be seen to be."""
    if not hits:
        return "[nothing found]"
    return "\n".join(
        f"Doc {number} (Title: {hit.title}) {_cut(' '.join(hit.text.split()), max_characters)}"
        for number, hit in enumerate(hits, 1)
    )


def _cut(text: str, max_characters: int) -> str:
    return text if len(text) <= max_characters else f"{text[:max_characters]} [...]"
