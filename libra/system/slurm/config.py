"""The `slurm:` config block, with site-specific options for training jobs and simulation sweeps."""

import re
import shlex
from dataclasses import dataclass, field
from typing import Final

from libra.system.slurm.options import for_containers

SECRET_NAME: Final = re.compile(r"(\w*_)?(TOKEN|SECRET|PASSWORD|PASSWD|KEY|CREDENTIALS)(_ID)?")
"""Matches the names of environment variables that hold secrets, whose values are never stored."""

_TIME = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d)")
_LITERAL_ASSIGNMENT = re.compile(r"""(\w+)=["']?[^\s"'$`]""")


@dataclass(frozen=True, slots=True)
class SlurmConfig:
    """Job options for `executor submit` and `sim sweep --slurm`. Empty values are not passed to Slurm."""

    account: str = ""
    """The Slurm account to charge."""
    partition: str = ""
    """The partition to submit to."""
    qos: str = ""
    """The Slurm quality of service (QOS) to request."""
    time: str = ""
    """The job's time limit, as `HH:MM:SS` or `D-HH:MM:SS`."""
    exclude: str = ""
    """The nodes to avoid, such as `gpu[03-04]`."""
    nodes: str | int = ""
    """The names of the required nodes, or a node count. Nodes beyond `cluster.num_nodes` are spares."""
    options: tuple[str, ...] = ()
    """Extra sbatch options, such as `--reservation=rl`, which override Libra's. A training run passes pyxis
    options, such as `--container-image=...`, to its engines and trainer ranks instead.
    """
    prologue: tuple[str, ...] = ()
    """Shell commands to run at the start of the job, such as `module load cuda`."""
    container: tuple[str, ...] = ()
    """A command prefix that runs engines and trainer ranks in a container, such as `[apptainer, exec, --nv,
    image.sif]`.
    """
    keep_env: tuple[str, ...] = ()
    """Extra environment variables to pass to the engines and the trainer. A trailing `*` is a wildcard."""
    addresses: dict[str, str] = field(default_factory=dict[str, str])
    """The address to listen on for each node name, overriding Slurm's NodeAddr."""
    checkpoint_margin_s: int = 900
    """The number of seconds before the time limit at which a run is told to finish its step, save a
    checkpoint and requeue. It is capped at a quarter of `time`.
    """
    max_requeues: int = 3
    """The maximum number of consecutive automatic requeues without a new checkpoint. 0 disables requeueing."""

    def __post_init__(self) -> None:
        if self.max_requeues < 0:
            raise ValueError(
                f"max_requeues must not be negative (0 disables requeueing), got {self.max_requeues}"
            )
        if not 1 <= self.checkpoint_margin_s <= 65535:  # The range that sbatch accepts for --signal.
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
        """The job's time limit in seconds, or 0 if the partition's default applies."""
        found = _TIME.fullmatch(self.time)
        days, hours, minutes, seconds = map(int, found.groups("0")) if found else (0, 0, 0, 0)
        return ((days * 24 + hours) * 60 + minutes) * 60 + seconds
