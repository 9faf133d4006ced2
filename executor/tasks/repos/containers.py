"""The repository of one episode in a container of its own, by the command line of docker, apptainer or another one.

Guarantees that a container has no network and ends with its episode; that what a command leaves running is killed
after it; and that a runtime which is absent or does not answer is refused before the run, in one line. Images are
those of R2E-Gym: the repository in /testbed, its hidden tests in /r2e_tests and /testbed/run_tests.sh, which are
taken out before the agent's first command and only come back to be run.
"""

import asyncio
import base64
import contextlib
import logging
import os
import re
import shlex
import shutil
import tarfile
import tempfile
import threading
import uuid
import weakref
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from io import BytesIO
from pathlib import Path
from typing import Final

from executor.tasks.repos.files import Files
from executor.tasks.repos.places import STARTED, TESTS_OUTPUT_BYTES, UNBUFFERED
from executor.tasks.tools._reaper import Reaper, removal, run_detached
from executor.tasks.tools._threads import ONE_THREAD
from executor.tasks.tools.process import OutputLimits, run_program
from executor.tasks.tools.queueing import Slots, queued
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import SandboxConfig
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

WORKDIR: Final = "/testbed"
_LIFETIME_S: Final = 86_400
"""After which a container ends by itself, where the driver and its reaper were both killed."""
_START_S: Final = 600.0
_FETCH_S: Final = 1800.0
_MAX_FETCHES: Final = 4
_PROBE_S: Final = 15.0
# What was left in the background must not see the next command, nor hidden tests. `kill -1` spares the shell itself;
# it would reach far beyond a container that shares our process ids, so there it is left out. $1: our namespace.
_KILL_REST: Final = (
    'own=$(readlink /proc/self/ns/pid) && [ -n "$own" ] && [ "$own" != "$1" ] && kill -9 -1 2>/dev/null'
)
_THREADS: Final = " ".join(f"{name}={value}" for name, value in ONE_THREAD.items())
_RUN: Final = (
    f"""export {_THREADS}; echo '{STARTED}'; /bin/sh -c "$2" 2>&1; code=$?; {_KILL_REST}; exit $code"""
)
_PREPARE: Final = f"""
tar -cz -C / r2e_tests -C {WORKDIR} run_tests.sh 2>/dev/null | base64 -w 0; echo
cd {WORKDIR} && rm -rf /r2e_tests r2e_tests run_tests.sh || exit
[ -e .git ] || exit 0
tracked=$(mktemp) || exit
git ls-files -z >"$tracked" 2>/dev/null
tag=$(git describe --tags --abbrev=0 2>/dev/null)
rm -rf .git || exit
{{
    git init && git update-index --add --remove -z --stdin <"$tracked"
    git -c user.name=libra -c user.email=libra@localhost commit --allow-empty -m "Initial commit" && git tag "$tag"
}} >/dev/null 2>&1
rm -f "$tracked"
"""
"""Prints the hidden tests and removes them. The image's git history holds the later fix, so one commit replaces it;
pruning would repack all of it for every episode. The nearest tag stays, as packages take their version from it."""
_CGROUP_LIMITS: Final = ("--memory={memory_bytes}", "--pids-limit={max_processes}")
_CGROUP_ERROR: Final = re.compile("cgroup|dbus|unknown flag", re.IGNORECASE)
_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_LOG: Final = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ContainerCommands:
    """Overrides of the container runtime's commands. They may use `{name}`, `{image}`, `{workdir}`, `{memory_bytes}`,
    `{max_processes}`, `{lifetime_s}` and `{scratch}`, a folder with empty `overlay` and `work` folders."""

    start: tuple[str, ...] = ()
    """Command that starts the container and returns once it runs."""
    call: tuple[str, ...] = ()
    """Prefix that runs a command in the container."""
    end: tuple[str, ...] = ()
    """Command that removes the container."""
    probe: tuple[str, ...] = ()
    """Command that fails if the runtime is unusable."""
    fetch: tuple[str, ...] = ()
    """Command that downloads `{image}` ahead of its first container; an own `start` has none by default."""


BUILT_IN: Final = {
    "docker": ContainerCommands(
        start=(
            *("docker", "run", "--detach", "--rm", "--name", "{name}", "--network", "none"),
            *("--memory", "{memory_bytes}", "--pids-limit", "{max_processes}"),
            *("--security-opt", "no-new-privileges", "--entrypoint", "sleep", "{image}", "{lifetime_s}"),
        ),
        call=("docker", "exec", "--interactive", "--workdir", "{workdir}", "{name}"),
        end=("docker", "rm", "--force", "{name}"),
        probe=("docker", "version", "--format", "{{.Server.Version}}"),
        fetch=("/bin/sh", "-c", 'docker image inspect "$0" >/dev/null 2>&1 || docker pull "$0"', "{image}"),
    ),
    "apptainer": ContainerCommands(
        start=(
            *("apptainer", "instance", "start", "--containall", "--no-home", *_CGROUP_LIMITS),
            *("--overlay", "{scratch}/overlay", "--workdir", "{scratch}/work"),
            *("--net", "--network", "none", "{image}", "{name}"),
        ),
        call=("apptainer", "exec", "--cleanenv", "--pwd", "{workdir}", "instance://{name}"),
        end=("apptainer", "instance", "stop", "{name}"),
        probe=("apptainer", "version"),
        fetch=(  # Running an image puts it into Apptainer's cache, where `pull` would write a second copy.
            *("apptainer", "exec", "--containall", "--no-home", "--net", "--network", "none"),
            *("{image}", "true"),
        ),
    ),
}


class ContainerRuntime:
    """One of `BUILT_IN`, with what the user wants otherwise."""

    def __init__(self, backend: str, own: ContainerCommands, sandbox: SandboxConfig) -> None:
        known = BUILT_IN[backend]
        self.backend = backend
        self.config = sandbox
        self.commands = ContainerCommands(
            own.start or known.start,
            own.call or known.call,
            own.end or known.end,
            own.probe or known.probe,
            own.fetch or (() if own.start else known.fetch),
        )
        self.reaper = Reaper()
        self.places = Slots(sandbox.max_concurrent)
        # Apptainer's commands may be outside any cgroup, beside the trainer.
        limit_kib = sandbox.memory_limit_bytes // 1024
        self.limits = f"ulimit -d {limit_kib} 2>/dev/null; " if backend == "apptainer" else ""
        self._starts = Slots(sandbox.max_concurrent)
        self._downloads = asyncio.Semaphore(_MAX_FETCHES)
        self._fetches: dict[str, asyncio.Task[None]] = {}
        self._first_start: defaultdict[str, Slots] = defaultdict(Slots)
        self._fetched: set[str] = set()

    async def preflight(self) -> str:
        """What the runtime says of itself. Raises UserError where it is absent or does not answer."""
        program = self.commands.probe[0]
        if shutil.which(program) is None:
            raise UserError(
                f"{self.backend} is not installed (no program {program}); install it, or set backend: local",
                key="workload.environment.backend",
            )
        answer = await self.tell(self.commands.probe, b"", _PROBE_S)
        if answer.status is not ToolStatus.SUCCESS:
            line = answer.payload.strip().split("\n")[-1]
            raise UserError(
                f"{self.backend} does not work here ({line}); start it, or set backend: local",
                key="workload.environment.backend",
            )
        return f"{self.backend} {answer.payload.strip()}"

    def filled(self, template: Sequence[str], name: str, image: str, scratch: str = "") -> list[str]:
        """A command line for one container."""
        if self.backend == "apptainer" and "://" not in image and not Path(image).exists():
            image = f"docker://{image}"
        config = self.config
        values = {
            "name": name, "image": image, "workdir": WORKDIR, "lifetime_s": _LIFETIME_S, "scratch": scratch,
            "memory_bytes": config.memory_limit_bytes, "max_processes": config.max_processes,
        }  # fmt: skip
        return [_fill(part, values) for part in template]

    def fetch_ahead(self, image: str) -> None:
        """Begin to download an image, once. Outside an event loop nothing happens."""
        if self.commands.fetch and image not in self._fetched and image not in self._fetches:
            with contextlib.suppress(RuntimeError):
                self._fetches[image] = asyncio.get_running_loop().create_task(self._fetch(image))

    async def _fetch(self, image: str) -> None:
        """If this fails, the first start tries again and reports the error."""
        async with self._downloads:
            with contextlib.suppress(OSError):
                result = await self.tell(self.filled(self.commands.fetch, "", image), b"", _FETCH_S)
                if result.status is ToolStatus.SUCCESS:
                    self._fetched.add(image)

    async def close(self) -> None:
        """End the downloads."""
        fetches, self._fetches = self._fetches.values(), {}
        for fetch in fetches:
            fetch.cancel()
        await asyncio.gather(*fetches, return_exceptions=True)

    async def start(self, name: str, image: str, scratch: str) -> ToolResult:
        """Start a container. If its image was not fetched ahead, the first start does that while the others wait."""
        self.fetch_ahead(image)
        if (fetch := self._fetches.get(image)) and not fetch.done():
            with queued():
                await asyncio.wait({fetch})
        if image not in self._fetched:
            async with self._first_start[image]:
                if image not in self._fetched:
                    result = await self._start(name, image, scratch)
                    if result.status is ToolStatus.SUCCESS:
                        self._fetched.add(image)
                    return result
        return await self._start(name, image, scratch)

    async def _start(self, name: str, image: str, scratch: str) -> ToolResult:
        """Try twice. Apptainer's second try is without cgroups if it complains of them, as on many clusters."""
        async with self._starts:
            template = self.commands.start
            result = await self.tell(self.filled(template, name, image, scratch), b"", _START_S)
            if result.status is not ToolStatus.FAILURE:
                return result
            lacks_cgroups = template == BUILT_IN["apptainer"].start and _CGROUP_ERROR.search(result.payload)
            if lacks_cgroups:
                template = tuple(part for part in template if part not in _CGROUP_LIMITS)
            result = await self.tell(self.filled(template, name, image, scratch), b"", _START_S)
        if lacks_cgroups and result.status is ToolStatus.SUCCESS and self.commands.start != template:
            self.commands = replace(self.commands, start=template)
            _LOG.warning(
                "warning: apptainer cannot use cgroups here, so memory is limited for each process only, and the "
                "number of processes is not limited"
            )
        return result

    async def tell(
        self,
        argv: Sequence[str],
        stdin: bytes,
        limit_s: float,
        shown_bytes: int = 4096,
        *,
        with_stderr: bool = True,
    ) -> ToolResult:
        """Run the runtime's own program, which is trusted and needs the driver's environment."""
        limits = OutputLimits(shown_bytes, max(shown_bytes, self.config.flood_limit_bytes))
        return await run_program(argv, stdin, "/", limit_s, limits, os.environ, with_stderr=with_stderr)


class ContainerPlace:
    """See `executor.tasks.repos.places.Place`."""

    def __init__(self, runtime: ContainerRuntime, image: str) -> None:
        self._runtime = runtime
        self._name = f"libra-{uuid.uuid4().hex[:16]}"
        self._image = image
        self._tests = b""
        self._scratch = ""
        if any("{scratch}" in part for part in runtime.commands.start):
            self._scratch = tempfile.mkdtemp(prefix=f"{self._name}-")
            for folder in ("overlay", "work"):
                Path(self._scratch, folder).mkdir()
        end = removal(self._line(runtime.commands.end), self._scratch)
        runtime.reaper.add(self._name, end)
        self._is_starting = threading.Event()
        self._end = weakref.finalize(self, _end, end, runtime.reaper, self._name, self._is_starting)

    def _line(self, template: Sequence[str]) -> list[str]:
        return self._runtime.filled(template, self._name, self._image, self._scratch)

    async def open(self) -> str:
        """See `Place`."""
        self._is_starting.set()
        started = await self._runtime.start(self._name, self._image, self._scratch)
        if started.status is not ToolStatus.TIMEOUT:
            self._is_starting.clear()
        if started.status is not ToolStatus.SUCCESS:
            return f"no container of {self._image}: {_last_line(started)}"
        taken = await self._run(_PREPARE, b"", _START_S, self._runtime.config.flood_limit_bytes)
        if taken.status is not ToolStatus.SUCCESS:
            return f"{self._image}: its hidden tests and git history cannot be removed: {_last_line(taken)}"
        with contextlib.suppress(ValueError):
            self._tests = base64.b64decode(taken.payload.partition("\n")[0], validate=True)
        return "" if _top_names(self._tests) else f"{self._image}: has no hidden tests that can be taken out"

    async def run(self, command: str, *, stdin: bytes = b"", time_limit_s: float | None = None) -> ToolResult:
        """See `Place`."""
        config = self._runtime.config
        return await self._run(
            UNBUFFERED + command, stdin, time_limit_s or config.time_limit_s, config.output_limit_bytes
        )

    async def test(self, tests: Files | None, command: str, time_limit_s: float) -> ToolResult:
        """See `Place`: in the repository itself, as what is installed in the image points there."""
        archive = self._tests if tests is None else await asyncio.to_thread(tests.archive)
        try:
            return await self._run(f"tar -xz && {{ {command}\n}}", archive, time_limit_s, TESTS_OUTPUT_BYTES)
        finally:
            names = " ".join(map(shlex.quote, _top_names(archive)))
            await self._run(f"rm -rf -- {names}", b"", time_limit_s, 4096)

    async def _run(self, command: str, stdin: bytes, limit_s: float, shown_bytes: int) -> ToolResult:
        """The payload omits the runtime's own notices. Raises EnvironmentFailed if the command never ran."""
        runtime, clock = self._runtime, asyncio.get_running_loop().time
        shell = [*self._line(runtime.commands.call), "/bin/sh", "-c"]
        called_s = clock()
        async with runtime.places:
            waited_s = clock() - called_s
            own = os.readlink("/proc/self/ns/pid")
            line = [*shell, runtime.limits + _RUN, "sh", own, command]
            result = await runtime.tell(
                line, stdin, limit_s, shown_bytes + 2 * len(STARTED), with_stderr=False
            )
            if (
                result.exit_code is None or result.exit_code > 128
            ):  # The client is dead, but not what it started.
                await runtime.tell([*shell, _KILL_REST, "sh", own], b"", _PROBE_S)
            before, started, payload = result.payload.partition(f"{STARTED}\n")
            if not started and result.status is not ToolStatus.SUCCESS:
                said = _last_line(await runtime.tell([*shell, "true"], b"", _PROBE_S)) or _last_line(result)
                if (
                    self._tests and "/bin/sh" in said
                ):  # It ran when the tests were taken out, so the agent broke it.
                    return ToolResult(ToolStatus.FAILURE, said, clock() - called_s, waited_s=waited_s)
                raise EnvironmentFailed(f"the container of {self._image} runs no command: {said}")
        return replace(
            result, payload=payload if started else before, latency_s=clock() - called_s, waited_s=waited_s
        )

    def close(self) -> None:
        """See `Place`."""
        self._end()


def _last_line(result: ToolResult) -> str:
    lines = _COLOUR.sub("", result.payload).strip().split("\n")
    return lines[-1][-300:]


def _fill(part: str, values: dict[str, object]) -> str:
    for key, value in values.items():
        part = part.replace(f"{{{key}}}", str(value))
    return part


def _top_names(archive: bytes) -> list[str]:
    with contextlib.suppress(tarfile.TarError, EOFError), tarfile.open(fileobj=BytesIO(archive)) as files:
        return sorted({name.removeprefix("./").partition("/")[0] for name in files.getnames()})
    return []


def _end(argv: list[str], reaper: Reaper, name: str, is_starting: threading.Event) -> None:
    """Remove a container in the background. If its start was cut short, the reaper removes it again later."""
    with contextlib.suppress(OSError):
        run_detached(argv)
        if not is_starting.is_set():
            reaper.discard(name)
