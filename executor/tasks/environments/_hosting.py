"""What a run tells an environment that starts programs, as `agent` and `r2e_gym` do."""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol, runtime_checkable

from executor.system.launchers.base import Launcher
from executor.tasks._prompts.chat import ChatTokens


@runtime_checkable
class UsesNodes(Protocol):
    """An environment that can run programs on all nodes of a job."""

    def use_launcher(self, launcher: Launcher) -> None:
        """Let the programs run on the job's nodes."""

    def use_logs(self, folder: Path) -> None:
        """Write the programs' output into this folder."""


@runtime_checkable
class HostsPrograms(UsesNodes, Protocol):
    """An environment whose episodes are processes. The checks before a run open only a few of them."""

    def hide_variables(self, names: tuple[str, ...]) -> None:
        """Keep these environment variables from the programs."""

    def use_trial_tokens(self, tokens: ChatTokens | None) -> None:
        """Count tokens with the model's tokenizer during the checks before a run."""


@runtime_checkable
class LeavesOutNodes(Protocol):
    """An environment that stops using a node on which its programs do not start."""

    def report_nodes_to(self, warn: Callable[[str], None]) -> None:
        """Call `warn` whenever a node is left out."""

    def left_out_nodes(self) -> list[str]:
        """Return the names of the nodes that are left out at present."""
        ...
