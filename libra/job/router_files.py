"""Settings for a router's files: its trajectory history, and the load data shared with other routers.

Any router's config may have these keys:

- `cmlfq_warm_start_tree`: The history to load, relative to the experiment file.
- `cmlfq_tree_path`: The history to write, relative to the run's `evidence/`.
- `cmlfq_shared_load_dir`: The folder for load data in real runs, relative to the run's `logs/`.

Absolute paths let several runs share these files.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePath
from typing import Any, Final

from libra.config.reading.tree import Document, KeyPath
from libra.core.errors import UserError
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.routing.cmlfq import check_shared_load
from libra.record.trajectory_history import read_history

HISTORY_FOLDER: Final = "evidence"
"""The subfolder of a run's directory that stores the router's trajectory history."""

WARM_START, TREE_PATH = "cmlfq_warm_start_tree", "cmlfq_tree_path"


@dataclass(frozen=True, slots=True)
class HistoryPaths:
    """The paths from which a router loads, and to which it saves, its trajectory history.

    Attributes:
        warm_start: The absolute path to load, or None.
        tree: The output path as configured, or empty for the backend's default.
    """

    warm_start: Path | None
    tree: str

    @property
    def is_shared(self) -> bool:
        """Whether the history is saved to an absolute path, and so outlives the run's directory."""
        return PurePath(self.tree).is_absolute()

    def warm(self) -> tuple[CompletedTrajectory, ...]:
        """Load the completed trajectories that warm-start the router, if a file is configured.

        Raises:
            UserError: If that file is missing.
        """
        return () if self.warm_start is None else read_history(self.warm_start)

    def stem(self, directory: Path, default: str = "") -> Path | None:
        """Return the path, without extension, to which a run in `directory` saves its trajectory history.

        Return None if neither the config nor `default` gives a file name.
        """
        name = self.tree or default
        return directory / HISTORY_FOLDER / name.removesuffix(".json") if name else None


def history_paths(config: Any) -> HistoryPaths:
    """Return the trajectory history paths set in a policy's config."""
    warm_start = getattr(config, WARM_START, "")
    return HistoryPaths(Path(warm_start) if warm_start else None, getattr(config, TREE_PATH, ""))


def locate_history(own: dict[str, Any], section: KeyPath, document: Document) -> None:
    """Make a router's trajectory history input path absolute, and validate its output path.

    Args:
        own: The policy's settings, which are edited in place.

    Raises:
        UserError: If the output path is invalid.
    """
    warm_start, tree = own.get(WARM_START), own.get(TREE_PATH)
    if isinstance(warm_start, str) and warm_start:
        folder = document.folder_of((*section, WARM_START))
        own[WARM_START] = str((folder / warm_start).resolve())
    if not isinstance(tree, str) or not tree:
        return
    path = PurePath(tree)
    key = (*section, TREE_PATH)
    at = partial(UserError, place=document.origin(key), key=".".join(map(str, key)))
    if ".." in path.parts:
        raise at(f"{tree} leads out of the run's directory; give a path below it, or an absolute one")
    if not path.name or path.suffix == ".jsonl":
        raise at(f"{tree} is not a file stem; give a name such as cmlfq_tree.json")


_PREFIX: Final = "cmlfq_shared_load_"
DIRECTORY: Final = f"{_PREFIX}dir"


@dataclass(frozen=True, slots=True)
class SharedLoadSettings:
    """Settings for the files through which routers share their load with each other.

    Attributes:
        directory: The folder for the files, either absolute or relative to the run's `logs/`.
        ttl_s: How long a file may go unchanged before it is ignored.
        heartbeat_s: The interval for rewriting an unchanged load and for reading other routers' files.
    """

    directory: str
    ttl_s: float
    heartbeat_s: float

    def __post_init__(self) -> None:
        if ".." in PurePath(self.directory).parts:
            raise UserError(
                f"{self.directory} leads out of the run's directory; give a path below it, or an absolute one",
                key=f"heterogeneous_rollout.scheduling.{DIRECTORY}",
            )
        try:
            check_shared_load(self.ttl_s, self.heartbeat_s)
        except ValueError as error:
            raise UserError(f"heterogeneous_rollout.scheduling.{error}") from error

    def folder(self, logs: Path) -> Path:
        """Return the folder for the shared load files, resolving a relative path against `logs`."""
        return logs / self.directory


def shared_load_settings(config: Any) -> SharedLoadSettings | None:
    """Return a router config's settings for sharing load with other routers, or None if disabled.

    Raises:
        UserError: If the settings are invalid.
    """
    directory = getattr(config, DIRECTORY, "")
    if not directory:
        return None
    return SharedLoadSettings(
        directory, getattr(config, f"{_PREFIX}ttl_s"), getattr(config, f"{_PREFIX}heartbeat_s")
    )
