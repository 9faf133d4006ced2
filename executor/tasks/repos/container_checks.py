"""Preflight checks that a job's container images start and do not expose the host to agents.

The exposure is detected from inside a container. A cluster's Docker or Apptainer configuration may expose more than
Libra's flags request.
"""

import asyncio
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from executor.tasks.repos.container_commands import NETWORK, NETWORK_FIX, needs_unpacking
from executor.tasks.repos.containers import ContainerRuntime, ContainerWorkspace
from executor.tasks.repos.images.folder import FILL_COMMAND
from executor.tasks.repos.images.names import is_path, looks_damaged
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.sandbox import ALLOW_UNCONFINED, ONE_THREAD, NotConfined
from libra.config.tasks.coding import Folder
from libra.core.errors import UserError

_KERNEL_MOUNTS: Final = ("/proc", "/sys", "/dev")
_RUNTIME_FILES: Final = ("/etc/", "/run/", "/usr/", "/sbin/", "/bin/", "/lib", "/.singularity.d/")
"""Where runtimes mount single files of their own, such as /etc/hosts, an init program or a GPU's driver."""
_ANONYMOUS_VOLUME: Final = re.compile(r"/volumes/[0-9a-f]{64}/_data$")
"""The anonymous volume that Docker creates per container if the image declares a VOLUME."""
_OCTAL: Final = re.compile(r"\\([0-7]{3})")
_IN_EVERY_IMAGE: Final = frozenset(
    ("PATH", "HOME", "USER", "LANG", "TERM", "SHELL", "SHLVL", "PWD", "OLDPWD", "_", *ONE_THREAD)
)
_SHORTEST_VALUE: Final = 8
"""The minimum length of a value that counts as leaked. Shorter ones, such as 1 or C.UTF-8, may match by chance."""
_LIMIT_S: Final = 120.0
_OUTPUT_BYTES: Final = 1 << 20

_NUM_FIRST_TRIED: Final = 3
_NUM_DAMAGED_TRIED: Final = 8
_IN_SLURMS_CGROUP: Final = (
    "containers stay in the Slurm job's cgroup and share its memory, so memory_limit_bytes holds for each process "
    "only, and max_processes does not hold"
)


class Mount(NamedTuple):
    """An entry of /proc/self/mountinfo."""

    inside: str
    kind: str
    is_writable: bool


class Exposure(NamedTuple):
    """The host folders and environment variables that a container exposes without the job asking.

    Attributes:
        has_network: Whether the container shares the host's network or has a route out, requested or not.
    """

    writable: list[str]
    readable: list[str]
    variables: list[str]
    has_network: bool


async def exposure_of(place: ContainerWorkspace, runtime: ContainerRuntime) -> Exposure:
    """Probe a running container for access to the host's folders, variables and network.

    Raises:
        EnvironmentFailed: If a probe cannot run.
    """

    async def ask(command: str) -> list[str]:
        return (await place.execute(command, b"", _LIMIT_S, _OUTPUT_BYTES)).payload.splitlines()

    mounts = list(_foreign_mounts(await ask("cat /proc/self/mountinfo"), place.name, runtime.folders))
    answers = await ask("\n".join(map(_access_test, mounts)))
    folders = [mount for mount, answer in zip(mounts, answers, strict=False) if answer == "yes"]
    inside = set(await ask("env"))
    allowed = _IN_EVERY_IMAGE | runtime.variables.for_agent(os.environ).keys()
    variables = [
        name
        for name, value in os.environ.items()
        if f"{name}={value}" in inside and name not in allowed and len(value) >= _SHORTEST_VALUE
    ]
    namespace, *routes = await ask('echo "$(readlink /proc/self/ns/net)"; cat /proc/net/route') or [""]
    return Exposure(
        writable=sorted(mount.inside for mount in folders if mount.is_writable),
        readable=sorted(mount.inside for mount in folders if not mount.is_writable),
        variables=sorted(variables),
        has_network=namespace == os.readlink("/proc/self/ns/net") or len(routes) > 1,  # One is the heading.
    )


def judge_exposure(exposure: Exposure, runtime: ContainerRuntime) -> list[str]:
    """Raise `NotConfined` if containers can access host folders, variables or a network that the job did not request.

    With `allow_unconfined`, return a warning instead.
    """
    found = [
        (f"{what} {', '.join(names)}", fix)
        for what, names, fix in (
            ("change the host's folders", exposure.writable, "container.folders"),
            ("read the host's folders", exposure.readable, "container.folders"),
            ("read the host's variables", exposure.variables, "container.variables"),
        )
        if names
    ]
    if exposure.has_network and not runtime.config.network:
        found.append(("use a network", "sandbox.network"))
    if not found:
        return []
    cause = ("container.start or " if runtime.has_own_start else "") + f"this site's {runtime.backend}"
    problem = f"{cause} lets agents {' and '.join(what for what, _ in found)}, which the job did not ask for"
    if runtime.config.allow_unconfined:
        return [f"warning: {problem}"]
    keys = " and ".join(dict.fromkeys(key for _, key in found))
    raise NotConfined(
        problem,
        key="workload.environment.container",
        fix=(f"start containers without that, ask for it in {keys}, or set ", ALLOW_UNCONFINED, ": true"),
    )


def _foreign_mounts(lines: list[str], container: str, named: Sequence[Folder]) -> Iterator[Mount]:
    """Yield the unexpected mounts among the `lines` of a container's /proc/self/mountinfo.

    The container's own mounts, the kernel's, and the requested folders in `named` are expected. A folder that
    was requested read-only is unexpected if it is writable.
    """
    for line in lines:
        before, separator, after = line.partition(" - ")
        if not separator:
            continue
        # `source` is the mounted folder's path in its own file system.
        source, inside, options = map(_unescaped, before.split()[3:6])
        is_writable = "rw" in options.split(",")
        allowed = (*_KERNEL_MOUNTS, *(each.inside for each in named if each.mode == "rw" or not is_writable))
        is_expected = any(PurePosixPath(inside).is_relative_to(folder) for folder in allowed)
        if not (inside == "/" or is_expected or container in source or _ANONYMOUS_VOLUME.search(source)):
            yield Mount(inside, after.split()[0], is_writable)


def _access_test(mount: Mount) -> str:
    """Return a shell command that prints `yes` if the mount is an accessible folder, socket or file, else `no`.

    Empty tmpfs mounts and files in the system's folders do not count, because runtimes make those themselves.
    """
    path = shlex.quote(mount.inside)
    test = f"[ -d {path} ] && [ -x {path} ]"
    if mount.kind == "tmpfs":
        test += f' && [ -n "$(ls -A {path} 2>/dev/null)" ]'
    test += f" || [ -S {path} ]"
    if not mount.inside.startswith(_RUNTIME_FILES):
        test += f" || [ -f {path} ]"
    return f"if {test}; then echo yes; else echo no; fi"


def _unescaped(field: str) -> str:
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), field)


async def check_containers(
    runtime: ContainerRuntime, images: Sequence[str], *, has_folder: bool, skips: bool
) -> list[str]:
    """Check that containers start and are isolated from the host, and return notes and warnings.

    Only images that look damaged and the first few others are tried.

    Args:
        has_folder: Whether the images come from `images_path`, where all must start.
        skips: Whether a broken image from elsewhere only gets its episodes dropped, instead of being an error.

    Raises:
        UserError: If a tried image is broken and cannot be skipped, or containers' access differs from the config.
    """
    problems: list[str] = []
    damaged = await asyncio.to_thread(_damaged, runtime, images)
    for image in damaged[:_NUM_DAMAGED_TRIED]:
        problems += (await _probe_image(runtime, image))[0]
    if problems and len(damaged) > _NUM_DAMAGED_TRIED:
        problems.append(f"{len(damaged) - _NUM_DAMAGED_TRIED:,} more images look damaged or are missing")
    exposure = None
    for image in sorted(images, key=set(damaged).__contains__)[:_NUM_FIRST_TRIED]:
        found, exposure = await _probe_image(runtime, image)
        problems += [problem for problem in found if problem not in problems]
        if exposure is not None:
            break
    if exposure is None and problems[-1].endswith(NETWORK_FIX):
        raise UserError(problems[-1], key="workload.environment.sandbox.network")
    if exposure is None or (problems and (has_folder or not skips)):
        if not has_folder:
            fix = f"check docker_image in the data, and that {runtime.backend} can start it on this machine"
            fix += ", or set skip_bad_rows: true" if exposure else ""
        elif needs_unpacking(problems[0]):
            fix = f"SIF files cannot be mounted here, so run `{FILL_COMMAND} --unpacked`"
        else:
            fix = "if the image is damaged, delete it and fill the folder again"
        others = f" (and {len(problems) - 1} more like it)" if has_folder and problems[1:] else ""
        key = "images_path" if has_folder else "backend"
        raise UserError(f"{problems[0]}{others}; {fix}", key=f"workload.environment.{key}")
    exposed = judge_exposure(exposure, runtime)
    if runtime.config.network and not exposure.has_network and NETWORK not in runtime.commands.start:
        raise UserError(
            f"has no effect on container.start; add the word {NETWORK} to that",
            key="workload.environment.sandbox.network",
        )
    dropped = [f"warning: {problem}; its episodes will be dropped" for problem in problems]
    notes = [_IN_SLURMS_CGROUP] if runtime.stays_in_slurm_cgroup else []
    return [*dropped, *notes, runtime.variables.withheld(os.environ), *exposed]


def _damaged(runtime: ContainerRuntime, images: Sequence[str]) -> list[str]:
    if runtime.backend != "apptainer" or runtime.has_own_start:
        return []
    return [image for image in images if is_path(image) and looks_damaged(Path(image))]


async def _probe_image(runtime: ContainerRuntime, image: str) -> tuple[list[str], Exposure | None]:
    """Start a trial container from `image`, and return any errors and what it can access on the host."""
    place = ContainerWorkspace(runtime, image)
    try:
        if problem := await place.open():
            return [problem], None
        return [], await exposure_of(place, runtime)
    except EnvironmentFailed as error:
        return [str(error)], None
    finally:
        place.close()
