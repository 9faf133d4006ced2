"""The sandbox that runs model-written code under resource and access limits.

A machine confines programs with bubblewrap, with `unshare`, or not at all. Candidates are tested with a trial run,
once per `Isolation`.
"""

import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from executor.tasks.tools import confine
from executor.tasks.tools.process import OutputLimits, run_program
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.view import View, check_folders
from executor.tasks.tools.workspace import remove_tree
from libra.config.tasks.parts import CORE_FRACTION, SandboxConfig
from libra.core.errors import Key, UserError

_TRIAL_TIMEOUT_S = 60.0
"""The trial run's timeout. It is long, because a timeout on a busy machine would have the job refused."""
# The shell forks the program instead of exec'ing it, because PID 1 of a namespace ignores most signals,
# including its own faults. The shell exits with the program's code, or 128 + N for signal N.
_PARENT: Final = ("/bin/sh", "-c", '"$@"; exit $?', "sandbox")
_CONFINE: Final = (sys.executable, "-I", "-S", "-B", confine.__file__)
_PROCESSES: Final = ("--net", "--pid", "--fork", "--kill-child")
_OPEN_PREFIXES: Final = (
    ("unshare", *_PROCESSES, "--"),
    ("unshare", "--map-root-user", *_PROCESSES, "--"),
    ("unshare", "--net", "--"),
    ("unshare", "--map-root-user", "--net", "--"),
)
"""Candidate command prefixes for a program that sees the host's files, best first."""
_BUBBLEWRAP: Final = (
    *("bwrap", "--unshare-net", "--unshare-pid", "--unshare-ipc", "--as-pid-1", "--die-with-parent"),
    *("--cap-drop", "ALL", "--dev", "/dev", "--proc", "/proc"),
)
_PROCESS_LIMIT_FLAGS: Final = ("--unshare-user", "--uid", "0", "--gid", "0", "--cap-add", "CAP_SYS_ADMIN")
"""Bubblewrap flags that let `confine` set a kernel process limit. The program itself gets no capabilities."""
_MOUNTS: Final = "{mounts}"
_UNSIZED_MOUNTS: Final = "{mounts without sizes}"
_CONFINING_PREFIXES: Final = (
    (*_BUBBLEWRAP, *_PROCESS_LIMIT_FLAGS, _MOUNTS, "--", *_CONFINE, "limit"),
    (*_OPEN_PREFIXES[0][:-1], "--mount", "--ipc", "--", *_CONFINE, _MOUNTS, "mount"),
    (*_OPEN_PREFIXES[1][:-1], "--mount", "--ipc", "--", *_CONFINE, _MOUNTS, "mount"),
    (*_BUBBLEWRAP, "--remount-ro", "/proc", _UNSIZED_MOUNTS, "--", *_CONFINE, "mounted"),
)
"""Candidate command prefixes that confine a program to a `View`, best first. The remaining arguments go to
`confine`. The last candidate is for an old kernel or a setuid bubblewrap.
"""
_NO_NETWORK: Final = ("--net", "--unshare-net")

_ORPHAN_GRACE_S = 2
_SHELL = "/bin/sh"
# The limits must apply before the program's first instruction, so a shell sets them with `ulimit`. Setting
# them from here would race, and code between fork and exec is unsafe in a threaded driver. Any lower system
# limit stays in force.
_LIMITS = (
    'ulimit -v "$1" 2>/dev/null; ulimit -S -t "$2" 2>/dev/null; ulimit -H -t "$3" 2>/dev/null; '
    'ulimit -f "$4" 2>/dev/null; ulimit -c 0 2>/dev/null; shift 4; exec "$@"'
)


ALLOW_UNCONFINED = Key("workload.environment.sandbox.allow_unconfined")
ONE_THREAD: Final[dict[str, str]] = dict.fromkeys(
    (
        "OMP_NUM_THREADS",
        "OPENBLAS_NUM_THREADS",
        "MKL_NUM_THREADS",
        "NUMEXPR_NUM_THREADS",
        "RAYON_NUM_THREADS",
    ),
    "1",
)
"""Variables that limit numerical libraries to one thread. Their default of one per visible core would exceed
the sandbox's memory and process limits on a GPU node.
"""


@dataclass(frozen=True, slots=True)
class Isolation:
    """The command prefixes (bubblewrap or `unshare`) that isolate a program. Create them with `find`.

    Attributes:
        open_head: The prefix for a program that may see the host's files.
        confining_head: The prefix that confines a program to `view`, or None if this machine cannot do that.
    """

    view: View
    open_head: tuple[str, ...]
    confining_head: tuple[str, ...] | None

    @classmethod
    async def find(cls, *, network: bool, folders: Sequence[str] = ()) -> "Isolation":
        """Return the best isolation that works on this machine.

        Args:
            network: Keep network access.
            folders: The folders to mount, in addition to those of the system and Python.
        """
        view = await asyncio.to_thread(View, folders, network=network)
        confining = await _first_that_works(
            _CONFINING_PREFIXES, network, lambda head: _expand_prefix(head, view, None, (), 8)
        )
        return cls(view, await _first_that_works(_OPEN_PREFIXES, network, list) or (), confining)

    def unconfined(self) -> list[str]:
        """Return the command prefix that isolates the network and processes if possible, but not the file system."""
        return [*self.open_head, *_PARENT]

    def confined(self, folder: str | None, readable: Sequence[str], max_processes: int) -> list[str]:
        """Return the command prefix that also isolates the file system. Requires `confining_head` to be set.

        Args:
            folder: The writable working folder, or None to start in `/`.
            readable: Further paths to mount read-only.
        """
        assert self.confining_head is not None
        return _expand_prefix(self.confining_head, self.view, folder, readable, max_processes)

    @property
    def name(self) -> str:
        """A label for what the sandbox isolates, such as `net+pid+files`, or `session` if it isolates nothing."""
        parts = {"net": _NO_NETWORK, "pid": ("--pid", "--unshare-pid")}
        head = self.confining_head or self.open_head
        found = [name for name, options in parts.items() if set(options) & set(head)]
        return "+".join([*found, *(["files"] if self.confining_head else [])]) or "session"


async def _first_that_works(
    heads: Sequence[tuple[str, ...]], network: bool, whole: Callable[[tuple[str, ...]], list[str]]
) -> tuple[str, ...] | None:
    """Return the first sandbox command prefix in `heads` that passes a trial run, or None.

    Args:
        network: Keep network access, by removing the flags that disable it.
        whole: Turns a prefix template into a runnable command.
    """
    limits, env = OutputLimits(1, 1 << 20), {"PATH": os.defpath}
    for head in heads:
        if network:
            head = tuple(part for part in head if part not in _NO_NETWORK)
        # The prefix must be able to run this interpreter.
        trial = [*whole(head), sys.executable, "-I", "-S", "-c", ""]
        if (
            shutil.which(head[0], path=os.defpath)
            and (await run_program(trial, b"", "/", _TRIAL_TIMEOUT_S, limits, env)).exit_code == 0
        ):
            return head
    return None


def _expand_prefix(
    head: Sequence[str], view: View, folder: str | None, readable: Sequence[str], max_processes: int
) -> list[str]:
    """Turn the template `head` into the command prefix that confines a program to `view` and `folder`."""
    mounts = view.mounts(folder, readable, is_sized=_MOUNTS in head)
    line = [word for part in head for word in (mounts if part in (_MOUNTS, _UNSIZED_MOUNTS) else [part])]
    return [*line, folder or "/", str(max_processes), "--"]


def slots_of(max_concurrent: int) -> int:
    """Return how many sandboxed programs may run at once on this host: `max_concurrent`, or 8 if it is 0."""
    return max_concurrent or SandboxConfig().max_concurrent


def slots_by_cores() -> int:
    """Return how many sandboxed programs this node can run at once: 75 % of its usable cores.

    Slurm may leave all cores visible (without a task plugin), so only as many count as the job was allocated.
    """
    cores = len(os.sched_getaffinity(0))
    if (granted := os.environ.get("SLURM_CPUS_ON_NODE", "")).isdecimal():
        cores = min(cores, int(granted))
    return max(1, int(CORE_FRACTION * cores))


class NotConfined(UserError):
    """The error raised if this host cannot isolate model-written code as strictly as the job requires."""


class Sandbox:
    """Runs untrusted programs with limits on time, memory, CPU, processes, output, files and network.

    Each program gets its own session and a few fixed environment variables, and inherits none.
    `memory_limit_bytes` caps each process's memory and each file's size. The program and its descendants are
    killed before `run` returns or is cancelled. If the calling process dies, the `timeout` command kills the
    program shortly after its time limit. Programs beyond `max_concurrent` wait.

    A program sees the system's folders, Python and the config's `folders`, and writes only to its working folder
    and private temporary ones. It has no network unless `network` is set, and its own PID namespace, which also
    catches processes that leave the session. A machine that cannot confine it in this way runs it only with
    `allow_unconfined`.

    Use an instance from only one event loop.
    """

    def __init__(self, config: SandboxConfig) -> None:
        self.config = config
        self._places = Slots(slots_of(config.max_concurrent))
        self._looking = asyncio.Lock()
        self._isolation: Isolation | None = None

    async def isolation(self) -> str:
        """Check that programs can run, and return a label for their isolation, such as `net+pid+files`.

        Raises:
            UserError: If confinement is required and unavailable, or one of the config's `folders` cannot be shown.
        """
        check_folders(self.config.folders)
        isolation = await self._find_isolation()
        self._require_confinement(isolation)
        return isolation.name

    async def _find_isolation(self) -> Isolation:
        """Return the isolation, detecting it on the first call. Concurrent callers wait for that result."""
        async with self._looking:
            if self._isolation is None:
                self._isolation = await Isolation.find(
                    network=self.config.network, folders=self.config.folders
                )
        return self._isolation

    def _require_confinement(self, isolation: Isolation) -> None:
        if isolation.confining_head is None and not self.config.allow_unconfined:
            raise NotConfined(
                "this machine cannot confine a model's code, because neither bubblewrap nor unshare works here",
                key="workload.environment.sandbox",
                fix=(
                    "install bubblewrap and allow user namespaces, use containers (r2e_gym with backend: "
                    "apptainer or docker), or give that code your files and network with ",
                    ALLOW_UNCONFINED,
                    ": true",
                ),
            )

    async def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes = b"",
        time_limit_s: float | None = None,
        folder: bool | Path = False,
        readable: Sequence[str] = (),
        variables: Mapping[str, str] | None = None,
        output_limit_bytes: int | None = None,
        is_trusted: bool = False,
    ) -> ToolResult:
        """Run `argv` in the sandbox and return a result with its stdout and stderr. Exit code 0 is success.

        Args:
            time_limit_s: Overrides the config, as does `output_limit_bytes`.
            folder: The writable working folder. True uses an empty temporary one, and False starts in `/`.
            readable: Further files and folders to show, such as the program's script. Symlinks are followed,
                so never pass a path that a model's code could have replaced.
            variables: Extra environment variables.
            is_trusted: The program runs nothing that a model wrote, so it may see the host's files. It then
                starts faster, and on any machine.

        Raises:
            UserError: If `argv[0]` is not found, or confinement is required and unavailable.
        """
        if shutil.which(argv[0], path=os.defpath) is None:
            raise UserError(f"sandbox: no program {argv[0]}; install it, or name it with its full path")
        config, clock = self.config, asyncio.get_running_loop().time
        called_s = clock()
        limit_s = time_limit_s or config.time_limit_s
        shown_bytes = output_limit_bytes or config.output_limit_bytes
        limits = OutputLimits(shown_bytes, max(shown_bytes, config.flood_limit_bytes))
        isolation = await self._find_isolation()
        if not is_trusted:
            self._require_confinement(isolation)
        async with self._places, _folder(folder) as cwd:
            if is_trusted or isolation.confining_head is None:
                isolation_prefix = isolation.unconfined()
            else:
                isolation_prefix = isolation.confined(cwd if folder else None, readable, config.max_processes)
            line = [*self._limits_prefix(limit_s), *isolation_prefix, *argv]
            home = {"HOME": cwd, "TMPDIR": cwd if folder else "/tmp"}
            env = {"PATH": os.defpath, "LANG": "C.UTF-8", **ONE_THREAD, **home, **(variables or {})}
            result = await run_program(line, stdin, cwd, limit_s, limits, env)
        latency_s = clock() - called_s
        return replace(result, latency_s=latency_s, waited_s=latency_s - result.latency_s)

    def _limits_prefix(self, limit_s: float) -> list[str]:
        """Return the command prefix that sets ulimits, and a backup timeout in case this process dies."""
        config = self.config
        cpu_s = config.cpu_limit_s or int(limit_s) + 2
        sizes = (config.memory_limit_bytes // 1024, cpu_s, cpu_s + 1, config.memory_limit_bytes // 512)
        head = [_SHELL, "-c", _LIMITS, "sandbox", *map(str, sizes)]
        if shutil.which("timeout", path=os.defpath):
            head += ["timeout", "-s", "KILL", str(int(limit_s) + 1 + _ORPHAN_GRACE_S)]
        return head


@contextlib.asynccontextmanager
async def _folder(wanted: bool | Path) -> AsyncIterator[str]:
    if isinstance(wanted, Path) or not wanted:
        yield str(wanted.absolute()) if wanted else "/"
        return
    path = tempfile.mkdtemp(prefix="sandbox-")
    try:
        yield path
    finally:  # Delete in a thread, because the folder may contain any number of files.
        await asyncio.shield(asyncio.to_thread(remove_tree, Path(path)))
