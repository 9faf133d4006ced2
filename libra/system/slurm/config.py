"""The `slurm:` block of an experiment: what a site wants to be told, for jobs of either program."""

import re
import shlex
from dataclasses import dataclass, field
from typing import Final

from libra.system.slurm._options import for_containers

SECRET_NAME: Final = re.compile(r"(\w*_)?(TOKEN|SECRET|PASSWORD|PASSWD|KEY|CREDENTIALS)(_ID)?")
"""Names of variables whose values are never written down."""

_TIME = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d)")
_LITERAL_ASSIGNMENT = re.compile(r"""(\w+)=["']?[^\s"'$`]""")


@dataclass(frozen=True, slots=True)
class SlurmConfig:
    """Job options for `executor submit` and `sim sweep --slurm`. Empty values are not passed to Slurm."""

    account: str = ""
    """Account to charge."""
    partition: str = ""
    """Partition to submit to."""
    qos: str = ""
    """Quality of service."""
    time: str = ""
    """Time limit as `HH:MM:SS` or `D-HH:MM:SS`."""
    exclude: str = ""
    """Nodes to avoid, as `gpu[03-04]`."""
    nodes: str | int = ""
    """Required node names, or a node count; nodes beyond `cluster.num_nodes` are spares."""
    options: tuple[str, ...] = ()
    """Extra sbatch options, such as `--reservation=rl`; they override Libra's. A run gives those of pyxis, such as
    `--container-image=...`, to its engines and trainer ranks instead."""
    prologue: tuple[str, ...] = ()
    """Shell lines to run first, such as `module load cuda`."""
    container: tuple[str, ...] = ()
    """Command prefix for engines and trainer ranks, such as `[apptainer, exec, --nv, image.sif]`."""
    keep_env: tuple[str, ...] = ()
    """Variables to pass to engines and trainer besides the usual ones; a trailing `*` is a wildcard."""
    addresses: dict[str, str] = field(default_factory=dict[str, str])
    """Listening address by node name, overriding Slurm's NodeAddr."""
    checkpoint_margin_s: int = 900
    """Time before the limit at which a run finishes its step, saves and requeues; at most a quarter of `time`."""
    max_requeues: int = 3
    """Maximum automatic requeues in a row without a new checkpoint; 0 disables requeueing."""

    def __post_init__(self) -> None:
        if self.max_requeues < 0:
            raise ValueError(
                f"max_requeues must not be negative (0 disables requeueing), got {self.max_requeues}"
            )
        if not 1 <= self.checkpoint_margin_s <= 65535:  # sbatch's range for --signal
            raise ValueError(
                f"checkpoint_margin_s must lie between 1 and 65535, got {self.checkpoint_margin_s}"
            )
        if self.time and not self.time_s:
            raise ValueError(
                f"time: {self.time!r} is not a time limit; write it as '12:00:00' or '2-00:00:00'"
            )
        for name in ("account", "partition", "qos", "exclude", "nodes"):
            if re.search(r"\s", str(getattr(self, name))):
                raise ValueError(f"{name} must be one word; separate several names by commas")
        for option in self.options:
            if not option.startswith("-") or "\n" in option:
                raise ValueError(f"options: {option!r} is not an option of sbatch; write it as --name=value")
            try:
                shlex.split(option)
            except ValueError:
                raise ValueError(f"options: {option!r} has an open quote or escape; close it") from None
        if self.container and self.container[0].startswith("-"):
            raise ValueError(
                f"container: {self.container[0]} is no program; give the options of pyxis in slurm.options"
            )
        if self.container and for_containers(self.options):
            raise ValueError("container: slurm.options names a container too; keep one of them")
        for name in _LITERAL_ASSIGNMENT.findall("\n".join(self.prologue)):
            if SECRET_NAME.fullmatch(name):
                raise ValueError(
                    f"prologue: {name} would be stored with the run; export it before you submit"
                )

    @property
    def time_s(self) -> int:
        """The limit; 0 where the partition's default holds."""
        found = _TIME.fullmatch(self.time)
        days, hours, minutes, seconds = map(int, found.groups("0")) if found else (0, 0, 0, 0)
        return ((days * 24 + hours) * 60 + minutes) * 60 + seconds
