"""The tool of the test jobs, which verl loads by its path."""

import asyncio

from verl.tools.function_tool import function_tool


@function_tool
async def wait(seconds: float) -> str:
    """Wait.

    Args:
        seconds: How long.
    """
    await asyncio.sleep(seconds)
    return "done"
