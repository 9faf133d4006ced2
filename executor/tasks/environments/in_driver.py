"""Prepares the driver for a user's environment or reward function that runs in its process."""

import asyncio
import functools
import threading
from collections.abc import Coroutine
from typing import Any

from executor.system.clock import cancel_all
from executor.tasks.workers import python_defaults


@functools.cache
def prepare_for_user_code() -> None:
    """Apply the defaults of Python 3.12, and keep the run's handler of SIGTERM from the forks of user code."""
    python_defaults.apply()
    python_defaults.let_sigterm_end_forks(
        lambda handler: getattr(handler, "__module__", "").startswith("asyncio.")
    )


def run_environments[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that calls environments, like `asyncio.run`.

    If an environment took an event loop when it was created, that loop runs the coroutine and stays open, since the
    checks and then the run use the same environment.
    """
    if python_defaults.held_loop() is None or threading.current_thread() is not threading.main_thread():
        return asyncio.run(work)
    runner = asyncio.Runner(loop_factory=python_defaults.main_loop)
    try:
        return runner.run(work)
    finally:
        runner.run(_cancel_other_tasks())


async def _cancel_other_tasks() -> None:
    await cancel_all([each for each in asyncio.all_tasks() if each is not asyncio.current_task()])
