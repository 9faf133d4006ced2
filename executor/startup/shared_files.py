"""Tells whether all nodes can read a path, and copies a model from this host's Hub cache to where they can.

The copy uses the Hub cache layout, so nodes can find the model by name without network access.
"""

import os
import re
import shutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from executor.startup.plan import RunPlan
from executor.storage.run_folder import HUB_CACHE
from executor.trainer.models.shape import shard_names, small_files
from libra.config.model_files import cached_snapshot, looking_first_in
from libra.cost.model_config import is_hub_id
from libra.system import atomic

_LOCAL_KINDS: Final = frozenset(
    {"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "rootfs", "tmpfs", "xfs", "zfs"}
)
_SCRATCH: Final = (Path("/tmp"), Path("/var/tmp"), Path("/dev/shm"))


def copies_first(root: Path | None) -> AbstractContextManager[None]:
    """Return a context in which Hugging Face Hub models are looked up in the run folder `root` first."""
    return looking_first_in(root and root / HUB_CACHE)


def needs_copy(plan: RunPlan, root: Path) -> bool:
    """Return whether the run's model is in a host-local Hub cache that other nodes may not see."""
    return bool(plan.repo_id) and _is_host_local(plan.model_path, root)


def with_shared_model[PlanT: RunPlan](plan: PlanT, root: Path, say: Callable[[str], None]) -> PlanT:
    """Copy host-local Hub model files into run folder `root`, and return a plan that uses the copy.

    Raises:
        OSError: If copying fails.
    """
    if needs_copy(plan, root):
        say(
            f"note: the hub's cache is on this host's own disk, so {plan.repo_id} is copied to {root / HUB_CACHE}"
        )
        copy = _copy(plan.model_path, plan.config.model_path, root, shard_names(plan.model_path))
        plan = replace(plan, model_path=copy)
    arch_config = plan.resolved.document.tree.get("model_arch_config")  # As written, before it was read.
    name = arch_config.get("base") if isinstance(arch_config, Mapping) else arch_config
    if isinstance(name, str) and is_hub_id(name, plan.resolved.document.folder_of(("model_arch_config",))):
        repo_id, _, revision = name.partition("@")
        if (snapshot := cached_snapshot(repo_id, revision or None)) and _is_host_local(snapshot, root):
            _copy(snapshot, name, root, [])
    return plan


def _is_host_local(snapshot: Path, root: Path) -> bool:
    return mount_of(snapshot).is_local and not snapshot.resolve().is_relative_to(root.resolve())


def _copy(snapshot: Path, name: str, root: Path, weights: list[str]) -> Path:
    repository = root.resolve() / HUB_CACHE / snapshot.parents[1].name
    copy = repository / "snapshots" / snapshot.name
    copy.mkdir(parents=True, exist_ok=True)
    # Copy config.json last. Snapshots are found by that file, so an interrupted copy is never used.
    for file in sorted([*weights, *small_files(snapshot)], key=lambda file: file == "config.json"):
        if not (copy / file).exists():
            (copy / file).parent.mkdir(exist_ok=True)
            _link_or_copy((snapshot / file).resolve(), copy / file)
    reference = repository / "refs" / (name.partition("@")[2] or "main")
    reference.parent.mkdir(parents=True, exist_ok=True)
    atomic.write_file(reference, snapshot.name, partial=repository / ".reference.partial")
    return copy


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        partial = atomic.partial_path(target)
        try:
            shutil.copyfile(source, partial)
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted file system. `kind` is its type, such as `nfs4`, or empty if unknown."""

    point: Path
    kind: str

    @property
    def is_local(self) -> bool:
        """Whether the file system is on local disk or in memory, so other hosts see it only if exported."""
        return self.kind in _LOCAL_KINDS


def mount_of(path: Path) -> Mount:
    """Return the mounted file system that contains `path`, which need not exist."""
    real, found = path.resolve(), Mount(Path("/"), "")
    try:
        table = Path("/proc/self/mounts").read_text(errors="surrogateescape")
    except OSError:
        return found
    for _, escaped, kind, *_ in map(str.split, table.splitlines()):
        point = Path(re.sub(r"\\([0-7]{3})", lambda digits: chr(int(digits[1], 8)), escaped))
        if real.is_relative_to(point) and len(point.parts) >= len(found.point.parts):
            found = Mount(point, kind)
    return found


def own_scratch(path: Path) -> Path | None:
    """Return the host-local temporary directory, such as /tmp, that contains `path`, or None.

    Paths on a file system mounted inside that directory do not count.
    """
    mount, real = mount_of(path), path.resolve()
    holders = (each for each in _SCRATCH if real.is_relative_to(each) and each.is_relative_to(mount.point))
    return next(holders, None) if mount.is_local else None
