"""The `container` block of a task, and the command lines of Docker and Apptainer."""

import os
import re
from dataclasses import dataclass
from typing import Final, NamedTuple

CGROUP_LIMITS: Final = ("--memory={memory_bytes}", "--pids-limit={max_processes}")
NETWORK: Final = "{network}"
FOLDERS: Final = "{folders}"
_VARIABLE: Final = re.compile(r"[A-Za-z_*][\w*]*", re.ASCII)
_FOLDER: Final = re.compile(r"(?P<host>/[^:,]*)(?::(?P<inside>/[^:,]*))?(?::(?P<mode>ro|rw))?")

# Process 1 inherits what a command leaves behind, and a shell collects those processes once they are dead. Its
# `sleep` is killed with them after every command, so the lifetime, $0, is measured by the machine's uptime.
_FIRST_PROCESS: Final = (
    "read now _ </proc/uptime; end=$((${now%.*} + $0)); "
    'while read now _ </proc/uptime && [ "${now%.*}" -lt "$end" ]; do sleep $((end - ${now%.*})) & wait; done'
)


class Folder(NamedTuple):
    """A folder of the host that a job gives to its containers. mode: `ro` or `rw`."""

    host: str
    inside: str
    mode: str


@dataclass(frozen=True, slots=True)
class ContainerCommands:
    """What containers get of the host, and overrides of the runtime's commands. These may use `{name}`, `{image}`,
    `{workdir}`, `{memory_bytes}`, `{max_processes}`, `{lifetime_s}` and `{scratch}`, a folder with empty `overlay`
    and `work` folders. The words `{network}` and `{folders}` become the flags for `sandbox.network` and `folders`."""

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
    variables: tuple[str, ...] = ()
    """Variables to pass on, by name or with `*`. The runtime's own settings reach only the runtime, and all others
    reach the agent too."""
    folders: tuple[str, ...] = ()
    """Folders of the host to show in every container, as `/host[:/inside][:rw]`. They are read-only without `rw`."""

    def __post_init__(self) -> None:
        for name in self.variables:
            if not _VARIABLE.fullmatch(name):
                raise ValueError(f"variables has {name!r}; give names, such as PIP_INDEX_URL or PIP_*")
        folders_of(self)
        if self.folders and self.start and FOLDERS not in self.start:
            raise ValueError(f"folders has no effect on an own start; add the word {FOLDERS} to it")


def folders_of(commands: ContainerCommands) -> list[Folder]:
    """Return the folders that a job names. Raises ValueError."""
    found: list[Folder] = []
    for text in commands.folders:
        if not (match := _FOLDER.fullmatch(text)):
            raise ValueError(f"folders has {text!r}; write /host[:/inside][:rw] with absolute paths")
        inside = os.path.normpath(match["inside"] or match["host"])
        found.append(Folder(match["host"], inside, match["mode"] or "ro"))
    return found


def flags_of(backend: str, commands: ContainerCommands, has_network: bool) -> dict[str, list[str]]:
    """Return the flags that stand for `NETWORK` and `FOLDERS`."""
    is_docker = backend == "docker"
    no_network = ["--network", "none"] if is_docker else ["--net", "--network", "none"]
    binds: list[str] = []
    for folder in folders_of(commands):
        binds += ["--volume" if is_docker else "--bind", ":".join(folder)]
    return {NETWORK: [] if has_network else no_network, FOLDERS: binds}


BUILT_IN: Final = {
    "docker": ContainerCommands(
        start=(
            *("docker", "run", "--detach", "--rm", "--name", "{name}", NETWORK, FOLDERS),
            *("--memory", "{memory_bytes}", "--pids-limit", "{max_processes}"),
            *("--security-opt", "no-new-privileges"),
            *("--entrypoint", "/bin/sh", "{image}", "-c", _FIRST_PROCESS, "{lifetime_s}"),
        ),
        call=("docker", "exec", "--interactive", "--workdir", "{workdir}", "{name}"),
        end=("docker", "rm", "--force", "{name}"),
        probe=("docker", "version", "--format", "{{.Server.Version}}"),
        fetch=("/bin/sh", "-c", 'docker image inspect "$0" >/dev/null 2>&1 || docker pull "$0"', "{image}"),
    ),
    "apptainer": ContainerCommands(
        start=(
            *("apptainer", "instance", "start", "--containall", "--no-home", *CGROUP_LIMITS),
            *("--no-mount", "hostfs"),  # A site's `mount hostfs = yes` outlasts --containall.
            *("--overlay", "{scratch}/overlay", "--workdir", "{scratch}/work"),
            *(NETWORK, FOLDERS, "{image}", "{name}"),
        ),
        call=("apptainer", "exec", "--cleanenv", "--pwd", "{workdir}", "instance://{name}"),
        end=("apptainer", "instance", "stop", "{name}"),
        probe=("apptainer", "version"),
        fetch=(  # Running an image puts it into Apptainer's cache, where `pull` would write a second copy.
            *("apptainer", "exec", "--containall", "--no-home", NETWORK),
            *("{image}", "true"),
        ),
    ),
}
