"""A pool of workers: what is answered, what is not, and that no process is left."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from executor.tasks.workers import frames
from executor.tasks.workers.channel import WorkerLost
from executor.tasks.workers.pool import StartFailed, WorkerPool, WorkerSpec

PROGRAM = f"""
import os, pathlib, runpy, subprocess, sys, time
evaluate = lambda text: eval(text)
runpy.run_path({frames.__file__!r})["serve"](evaluate, evaluate)
"""
"""A worker that evaluates its greeting and each request as an expression."""
ARGV = (sys.executable, "-I", "-S", "-u", "-c", PROGRAM)
WHO, HANG = "os.getpid()", "time.sleep(60)"


def pool_of(greeting="None", setup_limit_s=60.0, **settings):
    return WorkerPool(WorkerSpec(ARGV, greeting, "warming up", setup_limit_s, **settings))


def asking(body, pool=None):
    """What `body(pool)` returns; the pool is closed afterwards."""
    pool = pool or pool_of()

    async def run():
        try:
            return await body(pool)
        finally:
            await pool.close()

    return asyncio.run(run())


def is_alive(process_id):
    try:
        return Path(f"/proc/{process_id}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def ends_soon(process_id):
    due_s = time.monotonic() + 10
    while is_alive(process_id) and time.monotonic() < due_s:
        time.sleep(0.01)
    return not is_alive(process_id)


def test_a_worker_serves_several_event_loops_until_the_pool_is_closed():
    pool = pool_of(WHO)
    first = pool.start_first()
    assert asyncio.run(pool.ask(WHO, 60)) == first
    assert asking(lambda pool: pool.ask(WHO, 60), pool) == first
    assert not is_alive(first)


def test_a_hang_or_crash_affects_no_other_request():
    async def body(pool):
        requests = [(HANG, 0.1), ("'a'", 60), ("os._exit(3)", 60), ("'b' * 10**6", 60)]
        return await asyncio.gather(*(pool.ask(*each) for each in requests), return_exceptions=True)

    hung, short, crashed, long = asking(body)
    assert isinstance(hung, TimeoutError)
    assert isinstance(crashed, WorkerLost)
    assert (short, crashed.status, long) == ("a", 3, "b" * 10**6)


def test_cancelling_a_request_kills_its_worker():
    async def body(pool):
        process_id = await pool.ask(WHO, 60)
        waiting = asyncio.ensure_future(pool.ask(HANG, 60))
        await asyncio.sleep(0.01)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()
        assert not is_alive(process_id)
        return await pool.ask("'a'", 60)

    assert asking(body) == "a"


@pytest.mark.parametrize(
    ("greeting", "limit_s", "message"),
    [
        ("os._exit(1)", 60, "warming up ended its process"),
        ("'no such model'", 60, "no such model"),
        (HANG, 0.1, "warming up took more than 0.1 s"),
    ],
)
def test_a_worker_that_does_not_start_is_an_error(greeting, limit_s, message):
    with pytest.raises(StartFailed, match=message):
        pool_of(greeting, limit_s).start_first()
    with pytest.raises(StartFailed, match=message):
        asking(lambda pool: pool.ask(WHO, 60), pool_of(greeting, limit_s))


def test_fast_requests_share_the_first_worker():
    pool = pool_of("time.sleep(0.5)")
    pool.start_first()

    async def body(pool):
        return await asyncio.gather(*(pool.ask(WHO, 60) for _ in range(4)))

    assert len(set(asking(body, pool))) == 1


@pytest.mark.parametrize(("is_quiet", "shown"), [(False, "hello\n"), (True, "")])
def test_a_worker_may_print_and_read_its_stdin(capfd, is_quiet, shown):
    request = "print('hello') or sys.stdin.read()"
    assert asking(lambda pool: pool.ask(request, 60), pool_of(is_quiet=is_quiet)) == ""
    assert capfd.readouterr().out == shown


def test_a_worker_that_is_busy_during_close_ends_after_its_reply():
    async def body(pool):
        process_id = await pool.ask(WHO, 60)
        call = asyncio.create_task(pool.ask(f"time.sleep(0.1) or {WHO}", 60))
        await asyncio.sleep(0)
        await pool.close()
        assert await call == process_id
        return is_alive(process_id)

    assert asking(body) is False


def test_a_busy_worker_and_its_child_end_with_a_killed_driver():
    request = f"print({WHO}, subprocess.Popen(['sleep', '60']).pid) or {HANG}"
    driver = (
        "import asyncio; from executor.tasks.workers.pool import WorkerPool, WorkerSpec;"
        f"asyncio.run(WorkerPool(WorkerSpec({ARGV!r}, 'None', '', 60)).ask({request!r}, 60))"
    )
    with subprocess.Popen([sys.executable, "-c", driver], stdout=subprocess.PIPE) as process:
        worker, child = map(int, process.stdout.readline().split())
        os.kill(process.pid, signal.SIGKILL)
    assert ends_soon(worker)
    assert ends_soon(child)
