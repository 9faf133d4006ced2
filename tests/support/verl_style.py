"""User code with habits that work on Python 3.12, as in verl's graders, and that fail by default from 3.14 on.

It uses only the standard library, so that any interpreter and the sandbox can run it.
"""

import asyncio
import functools
import multiprocessing
import signal
import time
from concurrent.futures import ProcessPoolExecutor
from fractions import Fraction


def _put(queue, function, arguments):
    queue.put(function(*arguments))


def in_a_process(function):
    @functools.wraps(function)
    def limited(*arguments):
        queue = multiprocessing.Queue()
        child = multiprocessing.Process(target=_put, args=(queue, function, arguments))
        child.start()
        try:
            return queue.get(timeout=200)
        finally:
            child.kill()
            child.join()

    return limited


@in_a_process
def by_decorator(said, meant):
    return Fraction(said) == Fraction(meant)


def by_pool(said, meant):
    with ProcessPoolExecutor(1, initializer=lambda: None) as pool:
        return pool.submit(Fraction, said).result() == Fraction(meant)


def by_terminating(said, meant):
    """End a child that swallows every exception, without waiting for it to begin."""

    def stubborn():
        for _ in range(200):
            try:  # noqa: SIM105
                time.sleep(1)
            except BaseException:
                pass

    child = multiprocessing.Process(target=stubborn)
    child.start()
    child.terminate()
    child.join()
    return child.exitcode == -signal.SIGTERM and Fraction(said) == Fraction(meant)


async def _parsed(text):
    return await asyncio.to_thread(Fraction, text)


def by_event_loop(said, meant):
    both = asyncio.gather(_parsed(said), _parsed(meant))
    first, second = asyncio.get_event_loop().run_until_complete(both)
    return first == second


def after_another_loop(said, meant):
    return asyncio.run(_parsed(said)) == asyncio.get_event_loop().run_until_complete(_parsed(meant))


def by_closing_the_loop(said, meant):
    loop = asyncio.get_event_loop()
    try:
        return loop.run_until_complete(_parsed(said)) == Fraction(meant)
    finally:
        loop.close()


def by_event_loop_in_a_child(said, meant):
    return in_a_process(by_event_loop)(said, meant)


WITH_PROCESSES = (by_decorator, by_pool, by_terminating, by_event_loop_in_a_child)
WITH_LOOPS = (by_event_loop, by_closing_the_loop, after_another_loop, by_event_loop)


def score(response, answer):
    """Return 1 if every habit finds the two numbers equal."""
    return float(all(check(response, answer) for check in (*WITH_PROCESSES, *WITH_LOOPS)))
