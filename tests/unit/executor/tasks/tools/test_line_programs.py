"""Programs that answer line by line: what is answered, what is not, and that none is left."""

import asyncio
import os

import pytest

from executor.tasks.tools.line_programs import LinePrograms
from libra.core.errors import UserError

PROGRAM = """
echo ready
while read line; do
  case $line in
    hang) sleep 60;;
    die) exit 3;;
    half) printf half; exit;;
    who) echo $$;;
    *) echo "heard $line";;
  esac
done
"""


def asking(body, program=PROGRAM, *, limit_s=0.3, max_programs=2):
    """What `body(programs)` returns; the programs are closed afterwards."""

    async def run():
        programs = LinePrograms(("/bin/sh", "-c", program), time_limit_s=limit_s, max_programs=max_programs)
        try:
            return await body(programs)
        finally:
            await programs.close()

    return asyncio.run(run())


def is_alive(process_id):
    try:
        os.kill(process_id, 0)
    except ProcessLookupError:
        return False
    return True


def test_a_line_is_answered_and_the_program_stays():
    async def body(programs):
        return [await programs.ask(line) for line in ("a", "who", "who")]

    heard, one, same = asking(body)
    assert heard == "heard a"
    assert one == same
    assert not is_alive(int(one))


def test_what_hangs_or_dies_has_no_answer_and_the_others_have():
    async def body(programs):
        return await asyncio.gather(*(programs.ask(line) for line in ("hang", "a", "die", "b", "half", "c")))

    assert asking(body) == [None, "heard a", None, "heard b", None, "heard c"]


def test_who_stops_waiting_leaves_no_program():
    async def body(programs):
        process_id = int(await programs.ask("who"))
        waiting = asyncio.ensure_future(programs.ask("hang"))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()
        assert not is_alive(process_id)
        return await programs.ask("a")

    assert asking(body, limit_s=30, max_programs=1) == "heard a"


@pytest.mark.parametrize("program", ["exit 1", "echo something else"])
def test_a_program_that_does_not_start_is_an_error(program):
    with pytest.raises(UserError, match="does not start"):
        asking(lambda programs: programs.ask("a"), program)


def test_a_program_that_is_always_killed_gives_no_answer_at_all():
    with pytest.raises(UserError, match="was killed twice"):
        asking(lambda programs: programs.ask("a"), "echo ready; read line; kill -9 $$", limit_s=30)


def test_a_worker_that_is_busy_during_close_is_killed_after_its_answer(tmp_path):
    asked, released = tmp_path / "asked", tmp_path / "released"
    wait = f"until [ -e {released} ]; do sleep 0.01; done"
    program = f"echo ready; read line; touch {asked}; {wait}; echo $$; read line"

    async def body(programs):
        call = asyncio.create_task(programs.ask("a"))
        while not asked.exists():
            await asyncio.sleep(0.01)
        await programs.close()
        released.touch()
        return is_alive(int(await call))

    assert asking(body, program, limit_s=60) is False
