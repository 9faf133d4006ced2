"""Programs under limits, for real: every test here starts processes."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from executor.tasks.builtin.arithmetic import Arithmetic
from executor.tasks.environments.base import End, Task
from executor.tasks.tools import sandbox as isolation
from executor.tasks.tools.process import OutputLimits, run_program
from executor.tasks.tools.python_tool import calculate, run_python
from executor.tasks.tools.sandbox import ONE_THREAD, Sandbox
from executor.tasks.tools.workspace import remove_tree
from libra.config.tasks.parts import SandboxConfig
from libra.config.tasks.questions import ArithmeticConfig
from libra.core.errors import UserError
from libra.core.ids import ToolStatus
from tests.support.agents import FORKS
from tests.support.confinement import WAYS, confine_by, require_containment

ROOT = Path(__file__).resolve().parents[5]
SUCCESS, FAILURE, TIMEOUT = ToolStatus.SUCCESS, ToolStatus.FAILURE, ToolStatus.TIMEOUT


def box(**settings):
    return Sandbox(SandboxConfig(**{"time_limit_s": 60.0, "memory_limit_bytes": 1 << 28, **settings}))


def python(code, sandbox=None, **options):
    return asyncio.run(run_python(sandbox or box(), textwrap.dedent(code), **options))


def running(mark):
    """Ids of the processes whose command line holds `mark`."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            line = (entry / "cmdline").read_bytes() if entry.name.isdigit() else b""
        except OSError:
            continue  # it ended while we looked
        if mark.encode() in line:
            found.append(int(entry.name))
    return found


def survivors(mark, within_s):
    """Wait for the processes with `mark` to end, and describe those that do not.

    It counts its own pauses and not the clock, which runs on while a shared machine stalls them all.
    """
    for _ in range(round(within_s / 0.05)):
        if not running(mark):
            return []
        time.sleep(0.05)
    return [
        Path(f"/proc/{pid}/{name}").read_text()
        for pid in running(mark)
        for name in ("cmdline", "stat", "wchan")
    ]


def test_the_exit_code_decides_not_the_words():
    async def all_of_them():
        sandbox = box()
        return await asyncio.gather(
            calculate(sandbox, "12*(3+4)"),
            calculate(sandbox, "no error, all is success"),
            run_python(sandbox, "print('error: failed')"),
            run_python(sandbox, "import sys; print('success'); sys.exit(3)"),
            run_python(sandbox, "1/0"),
            run_python(sandbox, "print(input()[::-1])", stdin="olleh"),
            run_python(sandbox, "import os, signal; os.kill(os.getpid(), signal.SIGSEGV)"),
            calculate(sandbox, "\ud800\0" + "1" * 100_000),
        )

    results = asyncio.run(all_of_them())
    assert [result.status for result in results] == [
        SUCCESS, FAILURE, SUCCESS, FAILURE, FAILURE, SUCCESS, FAILURE, FAILURE,
    ]  # fmt: skip
    assert [result.exit_code for result in results] == [0, 1, 0, 3, 1, 0, 128 + signal.SIGSEGV, 1]
    assert results[0].payload == "84\n"
    assert "ZeroDivisionError" in results[4].payload
    assert results[5].payload == "hello\n"
    assert "[exit code 139]" in results[6].payload
    assert all(result.latency_s > 0 for result in results)


def test_time_is_limited_and_nothing_is_left():
    mark = f"86400.{os.getpid()}"
    escape = f"""
        import subprocess, sys, time
        subprocess.Popen(["sleep", "{mark}"])
        subprocess.Popen(["setsid", "sleep", "{mark}"])
        print("started", flush=True)
        if {{wait}}:
            time.sleep(86400)
    """

    async def both():
        sandbox = box()
        late = await run_python(box(time_limit_s=3), textwrap.dedent(escape.format(wait=True)))
        early = await run_python(sandbox, textwrap.dedent(escape.format(wait=False)))
        return await sandbox.isolation(), late, early

    isolation, late, early = asyncio.run(both())
    assert (late.status, late.exit_code) == (TIMEOUT, None)
    assert late.payload == "started\n[timed out after 3 s]"
    assert 3 <= late.latency_s < 30
    assert (early.status, early.payload) == (SUCCESS, "started\n")
    assert not survivors(mark, 10) or "pid" not in isolation
    for leftover in running(
        mark
    ):  # where there are no process ids of its own, who leaves the session gets away
        os.kill(leftover, signal.SIGKILL)


def test_memory_cpu_files_and_output_are_limited():
    assert "MemoryError" in python("bytearray(1 << 29)").payload
    spinning = python("while True: pass", box(cpu_limit_s=1))
    assert (spinning.status, spinning.exit_code) == (FAILURE, 128 + signal.SIGXCPU)
    large = python(f"open('x', 'wb').truncate({1 << 29})")
    assert large.status is FAILURE
    wordy = python("print('a' * 10**6 + 'z')", box(output_limit_bytes=100))
    assert wordy.status is SUCCESS
    assert wordy.payload == "a" * 50 + f"\n[... {10**6 + 2 - 100} bytes left out ...]\n" + "a" * 48 + "z\n"


def test_it_sees_nothing_of_the_driver(monkeypatch):
    monkeypatch.setenv("SECRET", "hush")
    code = """
        import os, socket
        print(sorted(os.environ), os.getcwd() == os.environ["HOME"], os.listdir())
        with socket.socket() as s:
            s.settimeout(5)
            print(s.connect_ex(("127.0.0.1", {port})) == 0)
    """
    # A listener that the driver could reach.
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server:
        code = code.format(port=server.getsockname()[1])
        sandbox = box()
        shown, reached = python(code, sandbox).payload.splitlines()
        isolation = asyncio.run(box().isolation())
        assert "net" not in asyncio.run(box(network=True).isolation())
        assert python(code, box(network=True)).payload.splitlines()[1] == "True"
    names = {"HOME", "LANG", "PATH", "TMPDIR", *ONE_THREAD}
    assert shown in (f"{sorted({*names, 'PWD'})} True []", f"{sorted(names)} True []")
    assert (reached == "False") == ("net" in isolation)


@pytest.mark.parametrize("way", WAYS)
def test_a_program_with_a_folder_writes_there_only(way, monkeypatch, outside):
    confine_by(way, monkeypatch)
    (outside / "kept").touch()
    # As if TMPDIR were there: others' files are in it.
    monkeypatch.setattr("tempfile.tempdir", "/usr/include")
    code = """
        import os, pathlib
        import sys; sys.stdout.reconfigure(line_buffering=True)
        print(os.listdir("/usr/include"), os.path.exists("/etc/shadow"), os.listdir("/usr/lib") != [])
        print(sorted(os.listdir()), len([name for name in os.listdir("/proc") if name.isdigit()]) < 10)
        pathlib.Path("new").touch()
        for place in ("/tmp", "/etc", "/usr", "/usr/include"):
            try:
                os.open(place, os.O_TMPFILE | os.O_WRONLY)  # It has no name, so nothing can be left there.
            except OSError as error:
                print(place, error.strerror)
        print(os.statvfs("/proc/sys").f_flag & os.ST_RDONLY)
        os.system("grep -E 'Cap(Inh|Prm|Eff|Amb)' /proc/self/status | cut -f2 | uniq")  # so it cannot mount
    """
    argv = [sys.executable, "-I", "-S", "-c", textwrap.dedent(code)]

    async def run():
        sandbox = box()
        assert await sandbox.isolation() == "net+pid+files"
        return await sandbox.run(argv, folder=outside)

    said = asyncio.run(run()).payload.splitlines()
    assert said.pop(0) == "[] False True"
    assert said.pop() == "0" * 16
    assert said.pop() == "1"
    assert said.pop(0) == "['kept'] True"
    assert said == [f"{place} Read-only file system" for place in ("/etc", "/usr", "/usr/include")]
    assert {path.name for path in outside.iterdir()} == {"kept", "new"}


def test_bubblewrap_is_preferred_and_the_kernel_bounds_its_processes():
    if shutil.which("bwrap", path=os.defpath) is None:
        pytest.skip("no bwrap")
    assert asyncio.run(isolation.Isolation.find(network=False)).confining_head[0] == "bwrap"
    machine = Path("/proc/sys/kernel/pid_max").read_text()
    code = """
        import os, resource
        print(min(int(open("/proc/sys/kernel/pid_max").read()), resource.getrlimit(resource.RLIMIT_NPROC)[1] % 2**32))
        print(os.statvfs("/tmp").f_blocks * os.statvfs("/tmp").f_frsize)
    """
    bound, tmp_bytes = map(int, python(code, box(max_processes=50)).payload.split())
    assert bound in (100, 400)  # by the limit of the user namespace, or by its process ids
    assert tmp_bytes == 1 << 28
    assert Path("/proc/sys/kernel/pid_max").read_text() == machine


@pytest.mark.parametrize("way", WAYS)
def test_python_is_shown_through_its_symlinks_and_nothing_else_of_its_prefix(way, outside, monkeypatch):
    """The project is its own virtual environment, under a symlink as clusters' home folders are."""
    confine_by(way, monkeypatch)
    (outside / "disk/bin").mkdir(parents=True)
    (outside / "disk/bin/python").symlink_to(sys.executable)
    (outside / "disk/secret").touch()
    (outside / "home").symlink_to("disk")
    monkeypatch.setattr(sys, "executable", str(outside / "home/bin/python"))
    monkeypatch.setattr(sys, "exec_prefix", str(outside / "home"))
    script = f"cd {outside}/home; ls; {sys.executable} -c 'import ssl, sqlite3' && touch bin/new"
    result = asyncio.run(box().run(["sh", "-c", script]))
    assert result.payload.startswith("bin\ntouch: ")
    assert "Read-only file system" in result.payload


def test_a_folder_that_a_program_replaces_by_a_symlink_is_not_followed(tmp_path):
    (tmp_path / "others/inner").mkdir(parents=True, mode=0o755)
    (tmp_path / "link").symlink_to("others")
    remove_tree(tmp_path / "link")
    assert (tmp_path / "others/inner").stat().st_mode & 0o777 != 0o700


def test_too_much_output_and_too_many_processes_end_a_program():
    require_containment()
    flood = python("while True: print('a' * 1000)", box(flood_limit_bytes=1 << 20))
    assert (flood.status, flood.exit_code) == (FAILURE, 137)
    assert flood.payload.endswith("[killed: wrote more than 1048576 bytes]")
    forks = python(FORKS, box(max_processes=20))
    assert forks.status is FAILURE
    assert "[killed: more than 20 processes]" in forks.payload
    few = "import subprocess as s\nfor p in [s.Popen(['sleep', '0.1']) for _ in range(9)]: p.wait()"
    assert python(few, box(max_processes=10)).status is SUCCESS


def test_places_are_bounded_and_waiting_is_latency():
    async def three():
        sandbox = box(max_concurrent=1)
        results = await asyncio.gather(
            *[run_python(sandbox, "import time; time.sleep(0.3)") for _ in range(3)]
        )
        return sorted(result.latency_s for result in results)

    first, second, third = asyncio.run(three())
    assert first >= 0.3
    assert second >= 0.6
    assert third >= 0.9


def test_a_cancelled_call_and_a_killed_driver_leave_nothing():
    mark = f"86401.{os.getpid()}"

    async def cancelled():
        call = asyncio.ensure_future(box().run(["sleep", mark]))
        while not running(mark):
            await asyncio.sleep(0.05)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(cancelled())
    assert not survivors(mark, 10)
    mark = f"86402.{os.getpid()}"
    code = (
        "import asyncio; from executor.tasks.tools.sandbox import *; "
        f"asyncio.run(Sandbox(SandboxConfig(time_limit_s=1)).run(['sleep', '{mark}']))"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT) as driver:
        # The driver's own command line holds the mark as well.
        while not set(running(mark)) - {driver.pid}:
            time.sleep(0.02)
        driver.kill()
    assert not survivors(mark, 30)


def test_a_call_cancelled_while_it_starts_reads_a_full_pipe_to_its_end(monkeypatch):
    create, started = asyncio.create_subprocess_exec, []

    async def cancelled():
        async def start_slowly(*argv, **options):
            started.append(await create(*argv, **options))
            while not started[0].stdout._paused:  # asyncio stops reading once its buffer is full.
                await asyncio.sleep(0.01)
            call.cancel()
            return started[0]

        monkeypatch.setattr(asyncio, "create_subprocess_exec", start_slowly)
        call = asyncio.ensure_future(run_program(["yes"], b"", "/", 60, OutputLimits(100, 1000), os.environ))
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(cancelled())
    assert started[0].returncode == -signal.SIGKILL
    assert started[0].stdout.at_eof()


def test_a_program_that_does_not_exist_is_refused():
    with pytest.raises(UserError, match="no program no-such-program"):
        asyncio.run(box().run(["no-such-program"]))


def test_an_episode_with_real_calls():
    settings = {"time_limit_s": 60.0}
    environment = Arithmetic(ArithmeticConfig(max_turns=4, sandbox=SandboxConfig(**settings)))
    hasty = SandboxConfig(time_limit_s=0.5)
    slow = Arithmetic(ArithmeticConfig(slow_call_share=1.0, sandbox=hasty))
    sum_ = Task(0, "37*12", "444")

    async def play():
        import numpy as np

        episode = environment.reset(sum_, np.random.default_rng(0))
        results = []
        for text in (
            "37*12",
            "thirty-seven",
            '<tool_call>{"name":"calculator","arguments":{"expression":"1+1"}}',
        ):
            results.append(await episode.step(text, ()).call())
        end = episode.step("444", ())
        assert isinstance(end, End)
        call = slow.reset(sum_, np.random.default_rng(0)).step("37*12", ())
        return results, await end.final_reward(), await call.call()

    results, reward, late = asyncio.run(play())
    assert [result.status for result in results] == [SUCCESS, FAILURE, SUCCESS]
    assert [result.payload.strip() for result in results][0::2] == ["444", "2"]
    assert reward == pytest.approx(0.7 + 0.3 * 2 / 3)
    assert late.status is TIMEOUT
