"""Optional hooks for environments that start subprocesses, such as `agent` and `r2e_gym`."""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol, runtime_checkable

from executor.system.launchers.base import Launcher
from executor.tasks.prompts.chat import ChatTokens


@runtime_checkable
class UsesNodes(Protocol):
    """An environment that can run subprocesses on all nodes of a job."""

    def use_launcher(self, launcher: Launcher) -> None:
        """Set the launcher that starts the environment's subprocesses on the job's nodes."""

    def use_logs(self, folder: Path) -> None:
        """Set the folder for the output of the environment's subprocesses."""


@runtime_checkable
class HostsPrograms(UsesNodes, Protocol):
    """An environment that runs each episode as a separate process.

    The checks before a run start only a few episodes of such an environment.
    """

    def hide_variables(self, names: tuple[str, ...]) -> None:
        """Hide these environment variables from the episodes' processes."""

    def use_trial_tokens(self, tokens: ChatTokens | None) -> None:
        """Set the model's tokenizer, which counts tokens in the test episodes started before the run."""


@runtime_checkable
class LeavesOutNodes(Protocol):
    """An environment that excludes nodes on which its subprocesses fail to start."""

    def report_nodes_to(self, warn: Callable[[str], None]) -> None:
        """Register `warn` to get a message whenever a node is excluded from running environment commands.

        A node is excluded if the environment's subprocesses fail to start on it.
        """

    def left_out_nodes(self) -> list[str]:
        """Return the names of the currently excluded nodes."""
        ...
