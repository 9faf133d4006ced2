"""Extraction of the cause of a failure from a container runtime's output."""

import re
from typing import Final

from executor.tasks.tools.result import ToolResult

_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_EXIT_CODE_MARKER: Final = re.compile(r"\[exit code \d+\]")
_ERROR: Final = re.compile(r"(?:FATAL|ERROR) *:|docker: |Error[: ]")
# After a failed start, Apptainer prints this cleanup error before the actual cause.
_CLEANUP: Final = "container cleanup failed"
_SHOWN_CHARACTERS: Final = 400
_NO_NETWORK_NAMESPACE: Final = re.compile("network namespace|max_net_namespaces", re.IGNORECASE)
NETWORK_FIX: Final = (
    "this machine allows no network namespaces. Ask its administrators for them, or set "
    "workload.environment.sandbox.network: true, which gives agents the host's network, and with it the cluster's "
    "services and this job's engines"
)


def reason_of(result: ToolResult) -> str:
    """Return the output's first error line, which is the root cause, or else its last line."""
    lines = [" ".join(line.split()) for line in _COLOUR.sub("", result.payload).splitlines() if line.strip()]
    runtime_lines = [line for line in lines if not _EXIT_CODE_MARKER.fullmatch(line)] or lines or [""]
    errors = [line for line in runtime_lines if _ERROR.match(line)]
    causes = [line for line in errors if _CLEANUP not in line] or errors
    return (causes[0] if causes else runtime_lines[-1])[-_SHOWN_CHARACTERS:]


def needs_unpacking(reason: str) -> bool:
    """Return whether a container failed to start because this machine cannot mount SIF images."""
    return "/dev/fuse" in reason or "squashfuse" in reason


def lacks_network_namespaces(output: str) -> bool:
    """Return whether a start failed because the runtime could not create a network namespace."""
    return bool(_NO_NETWORK_NAMESPACE.search(output))
