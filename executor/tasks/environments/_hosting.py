"""What a run tells an environment that starts programs, as `agent` and `r2e_gym` do."""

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
