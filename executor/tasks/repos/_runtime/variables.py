"""Decides which of the driver's variables a container runtime gets, and which reach the agent.

A runtime takes every flag from the environment too, so `APPTAINER_BIND` would open the host's folders. It therefore
gets only a list of harmless variables, and those that the job names.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from fnmatch import translate
from typing import Final

from executor.tasks.repos._runtime.commands import ContainerCommands

_PROXIES: Final = tuple(
    spelling
    for kind in ("http", "https", "ftp", "all", "no")
    for spelling in (f"{kind}_proxy", f"{kind}_proxy".upper())
)
_OF_APPTAINER: Final = ("CACHEDIR", "TMPDIR", "CONFIGDIR", "DISABLE_CACHE", "DOCKER_*", "AUTH*", "NO*HTTPS")
_BUS: Final = "DBUS_SESSION_BUS_ADDRESS"
_NEEDED: Final = (
    *("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "LD_LIBRARY_PATH", "XDG_*", _BUS),
    *("SSL_CERT_*", "SSH_AUTH_SOCK", "DOCKER_*", "CONTAINER_HOST", "CONTAINERS_*", "REGISTRY_AUTH_FILE"),
    *(f"{program}_{name}" for program in ("APPTAINER", "SINGULARITY") for name in _OF_APPTAINER),
    *_PROXIES,
)
_RUNTIME_PREFIXES: Final = ("APPTAINER", "SINGULARITY", "DOCKER_", "CONTAINER_HOST", "CONTAINERS_", "PODMAN_")
_MENTIONED: Final = re.compile(r"\$\{?([A-Za-z_]\w*)")
_SHELL_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)


@dataclass(frozen=True, slots=True)
class Variables:
    """The patterns of one job. named: by `container.variables`. passed: all that its runtime gets."""

    named: re.Pattern[str]
    passed: re.Pattern[str]

    @classmethod
    def of(cls, own: ContainerCommands) -> "Variables":
        """A variable that one of the job's own commands mentions, as `$NAME`, is passed to the runtime too."""
        mentioned = _MENTIONED.findall(" ".join((*own.start, *own.call, *own.end, *own.probe, *own.fetch)))
        return cls(_any_of(own.variables), _any_of((*_NEEDED, *mentioned, *own.variables)))

    def without_dbus(self) -> "Variables":
        """Return a copy that withholds the D-Bus address, with which Apptainer asks systemd for a cgroup."""
        return replace(self, passed=re.compile(rf"(?!{_BUS}\Z)(?:{self.passed.pattern})"))

    def for_runtime(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the environment of the runtime's commands."""
        passed = {name: environ[name] for name in environ if self.passed.match(name)}
        # Apptainer hands its proxies to the container even with --cleanenv, and they may hold a password.
        blanks = {f"APPTAINERENV_{name}": "" for name in _PROXIES if name in passed}
        return blanks | passed

    def for_agent(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return what the job adds to the image's own variables."""
        named = (name for name in environ if self.named.match(name) and _SHELL_NAME.fullmatch(name))
        return {name: environ[name] for name in named if not name.startswith(_RUNTIME_PREFIXES)}

    def withheld(self, environ: Mapping[str, str]) -> str:
        """Say what the runtime does not get. Only its own settings are listed by name."""
        names = sorted(name for name in environ if not self.passed.match(name))
        settings = [name for name in names if name.startswith(_RUNTIME_PREFIXES)]
        listed = f"{', '.join(settings)} and {len(names) - len(settings)} other" if settings else len(names)
        return f"withheld from containers: {listed} variables; container.variables passes one on"


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)) or "(?!)")
