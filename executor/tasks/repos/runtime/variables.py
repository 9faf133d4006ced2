"""Filtering of the environment variables passed to the container runtime and to the agent.

Runtimes also read their flags from the environment, so `APPTAINER_BIND` would expose host folders. The
runtime therefore gets only an allowlist of harmless variables, plus those that the job lists.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from fnmatch import translate
from typing import Final

from libra.config.tasks.coding import ContainerCommands

_PROXIES: Final = tuple(
    spelling
    for kind in ("http", "https", "ftp", "all", "no")
    for spelling in (f"{kind}_proxy", f"{kind}_proxy".upper())
)
_APPTAINER_SUFFIXES: Final = (
    "CACHEDIR",
    "TMPDIR",
    "CONFIGDIR",
    "DISABLE_CACHE",
    "DOCKER_*",
    "AUTH*",
    "NO*HTTPS",
)
_BUS: Final = "DBUS_SESSION_BUS_ADDRESS"
_NEEDED: Final = (
    *("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "LD_LIBRARY_PATH", "XDG_*", _BUS),
    *("SSL_CERT_*", "SSH_AUTH_SOCK", "DOCKER_*", "CONTAINER_HOST", "CONTAINERS_*", "REGISTRY_AUTH_FILE"),
    *(f"{program}_{name}" for program in ("APPTAINER", "SINGULARITY") for name in _APPTAINER_SUFFIXES),
    *_PROXIES,
)
_RUNTIME_PREFIXES: Final = ("APPTAINER", "SINGULARITY", "DOCKER_", "CONTAINER_HOST", "CONTAINERS_", "PODMAN_")
_VARIABLE_REFERENCE: Final = re.compile(r"\$\{?([A-Za-z_]\w*)")
_SHELL_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)


@dataclass(frozen=True, slots=True)
class Variables:
    """A job's allowlists of environment variables for its containers.

    Attributes:
        named: Matches the variables listed in `container.variables`.
        passed: Matches all variables that the container runtime receives.
    """

    named: re.Pattern[str]
    passed: re.Pattern[str]

    @classmethod
    def of(cls, own: ContainerCommands) -> "Variables":
        """Build the environment variable allowlists from a job's `container` config.

        The container runtime also receives any `$NAME` that the config's custom commands mention.
        """
        mentioned = _VARIABLE_REFERENCE.findall(
            " ".join((*own.start, *own.call, *own.end, *own.probe, *own.fetch))
        )
        return cls(_any_of(own.variables), _any_of((*_NEEDED, *mentioned, *own.variables)))

    def without_dbus(self) -> "Variables":
        """Return a copy that withholds the D-Bus address, which Apptainer uses to get a systemd cgroup."""
        return replace(self, passed=re.compile(rf"(?!{_BUS}\Z)(?:{self.passed.pattern})"))

    def for_runtime(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the filtered environment in which to run Docker or Apptainer commands."""
        passed = {name: environ[name] for name in environ if self.passed.match(name)}
        # Apptainer forwards proxy variables even with --cleanenv, and they may contain a password.
        blanks = {f"APPTAINERENV_{name}": "" for name in _PROXIES if name in passed}
        return blanks | passed

    def for_agent(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables to export to the agent's commands, on top of the image's own."""
        named = (name for name in environ if self.named.match(name) and _SHELL_NAME.fullmatch(name))
        return {name: environ[name] for name in named if not name.startswith(_RUNTIME_PREFIXES)}

    def withheld(self, environ: Mapping[str, str]) -> str:
        """Return a note that counts the environment variables withheld from containers.

        Only those that configure the container runtime are listed by name.
        """
        names = sorted(name for name in environ if not self.passed.match(name))
        settings = [name for name in names if name.startswith(_RUNTIME_PREFIXES)]
        listed = f"{', '.join(settings)} and {len(names) - len(settings)} other" if settings else len(names)
        return f"withheld from containers: {listed} variables; container.variables passes one on"


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)) or "(?!)")
