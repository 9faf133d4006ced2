"""Settings for the files that a router uses: its trajectory history, and the load that it shares with other routers.

`cmlfq_warm_start_tree` names the history to start from, relative to the experiment file. `cmlfq_tree_path` names the
history to write, and `cmlfq_shared_load_dir` the folder for load files, which only the executor uses. Relative values
of these two lie in the run's `evidence/` and `logs/`; absolute ones are shared between runs. Any router's config may
have these keys.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePath
from typing import Any, Final

from libra.config.document import Document, KeyPath
from libra.core.errors import UserError
from libra.policies.causal.history import CompletedTrajectory
from libra.policies.routing.cmlfq_config import check_shared_load
from libra.record.evidence import read_evidence

EVIDENCE_FOLDER: Final = "evidence"
"""In a run's directory."""

WARM_START, TREE_PATH = "cmlfq_warm_start_tree", "cmlfq_tree_path"


@dataclass(frozen=True, slots=True)
class EvidencePaths:
    """History files. warm_start: absolute, or None. tree: as configured, empty for the world's own default."""

    warm_start: Path | None
    tree: str

    @property
    def is_shared(self) -> bool:
        """Whether the tree outlives the run's directory."""
        return PurePath(self.tree).is_absolute()

    def warm(self) -> tuple[CompletedTrajectory, ...]:
        """The evidence to begin with. Raises UserError where it was named and is not there."""
        return () if self.warm_start is None else read_evidence(self.warm_start)

    def stem(self, directory: Path, default: str = "") -> Path | None:
        """Stem of the files that a run in `directory` writes; None where it writes none."""
        name = self.tree or default
        return directory / EVIDENCE_FOLDER / name.removesuffix(".json") if name else None


def evidence_paths(config: Any) -> EvidencePaths:
    """Of a policy's config."""
    warm_start = getattr(config, WARM_START, "")
    return EvidencePaths(Path(warm_start) if warm_start else None, getattr(config, TREE_PATH, ""))


def locate_evidence(own: dict[str, Any], section: KeyPath, document: Document) -> None:
    """Check the paths in a policy's section, and make the one to read absolute. Raises UserError."""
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
    """directory: see the module. ttl_s: a file that has not changed for so long counts for nothing. heartbeat_s:
    between two writings of a load that stays the same, and between two readings of the others'."""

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
        """The directory itself, for a run that logs to `logs`."""
        return logs / self.directory


def shared_load_settings(config: Any) -> SharedLoadSettings | None:
    """Of a policy's config; None where it shares nothing. Raises UserError."""
    directory = getattr(config, DIRECTORY, "")
    if not directory:
        return None
    return SharedLoadSettings(
        directory, getattr(config, f"{_PREFIX}ttl_s"), getattr(config, f"{_PREFIX}heartbeat_s")
    )
