"""A task's `container` config section."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

FOLDERS: Final = "{folders}"
_VARIABLE: Final = re.compile(r"[A-Za-z_*][\w*]*", re.ASCII)
_FOLDER: Final = re.compile(r"(?P<host>/[^:,]*)(?::(?P<inside>/[^:,]*))?(?::(?P<mode>ro|rw))?")


class Folder(NamedTuple):
    """A host folder mounted into containers at the path `inside`, with `mode` either `ro` or `rw`."""

    host: str
    inside: str
    mode: str


@dataclass(frozen=True, slots=True)
class ContainerCommands:
    """The host folders and variables that containers receive, and custom container runtime commands.

    Commands may use the placeholders `{name}`, `{image}`, `{workdir}`, `{memory_bytes}`, `{max_processes}`,
    `{lifetime_s}` and `{scratch}`. `{scratch}` is a folder with empty `overlay` and `work` subfolders. The
    argument `{network}` expands to the flags for `sandbox.network`, and `{folders}` to the flags that mount
    `folders`.
    """

    start: tuple[str, ...] = ()
    """The command that starts the container and returns once it is running."""
    call: tuple[str, ...] = ()
    """The command prefix that runs a command in the container."""
    end: tuple[str, ...] = ()
    """Command that removes the container."""
    probe: tuple[str, ...] = ()
    """Command that fails if the runtime is unusable."""
    fetch: tuple[str, ...] = ()
    """The command that downloads `{image}` before its first use. With a custom `start`, there is no default."""
    variables: tuple[str, ...] = ()
    """The environment variables to pass through, by name or `*` pattern. Variables that configure the
    container runtime reach only the runtime; all others also reach the agent.
    """
    folders: tuple[str, ...] = ()
    """The host folders to mount in every container, as `/host[:/inside][:rw]`. They are read-only without `rw`."""

    def __post_init__(self) -> None:
        for name in self.variables:
            if not _VARIABLE.fullmatch(name):
                raise ValueError(f"variables has {name!r}; give names, such as PIP_INDEX_URL or PIP_*")
        folders_of(self)
        if self.folders and self.start and FOLDERS not in self.start:
            raise ValueError(f"folders has no effect on an own start; add the word {FOLDERS} to it")


def with_folders(commands: ContainerCommands, folders: Sequence[str]) -> ContainerCommands:
    """Add `sandbox.folders` as read-only mounts, raising ValueError if containers cannot have them."""
    return replace(commands, folders=(*commands.folders, *(f"{each}:{each}:ro" for each in folders)))


def folders_of(commands: ContainerCommands) -> list[Folder]:
    """Parse the `folders` setting into bind mounts, raising ValueError for a malformed entry."""
    found: list[Folder] = []
    for text in commands.folders:
        if not (match := _FOLDER.fullmatch(text)):
            raise ValueError(f"folders has {text!r}; write /host[:/inside][:rw] with absolute paths")
        inside = os.path.normpath(match["inside"] or match["host"])
        found.append(Folder(match["host"], inside, match["mode"] or "ro"))
    return found
