"""The `slurm:` config block, with site-specific options for training jobs and simulation sweeps."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from libra.core.ranges import not_negative

SECRET_NAME: Final = re.compile(r"(\w*_)?(TOKEN|SECRET|PASSWORD|PASSWD|KEY|CREDENTIALS)(_ID)?")
"""Matches the names of environment variables that hold secrets, whose values are never stored."""

_TIME = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d)")
_LITERAL_ASSIGNMENT = re.compile(r"""(\w+)=["']?[^\s"'$`]""")

GPU_OPTIONS: Final = (
    "--gpus", "--gpus-per-node", "--gpus-per-socket", "--gpus-per-task", "--gpu-bind", "--gpu-freq",
    "--cpus-per-gpu", "--mem-per-gpu", "--ntasks-per-gpu", "--gres-flags", "--tres-bind",
)  # fmt: skip
"""The sbatch options that request GPUs or apply only together with a GPU request."""
MEMORY_OPTIONS: Final = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
SHAPE_OPTIONS: Final = (
    "--exclusive", "--nodes", "--nodelist", "--nodefile", "--ntasks", "--ntasks-per-node", "--tasks-per-node",
    "--ntasks-per-socket", "--ntasks-per-core",
)  # fmt: skip
"""The sbatch options that request whole nodes, or multiple nodes or tasks."""
CORE_OPTIONS: Final = ("--cpus-per-task", "--mincpus")

_RESOURCE_LIST_OPTIONS: Final = ("--gres", "--tres-per-task")
_GPU_ENTRY: Final = re.compile(r"(gres[:/])?(gpu|mps\b|shard\b)")
_SHORT: Final = {
    "A": "--account", "a": "--array", "C": "--constraint", "c": "--cpus-per-task", "e": "--error",
    "F": "--nodefile", "G": "--gpus", "i": "--input", "J": "--job-name", "k": "--no-kill", "M": "--clusters",
    "m": "--distribution", "N": "--nodes", "n": "--ntasks", "O": "--overcommit", "o": "--output",
    "p": "--partition", "q": "--qos", "S": "--core-spec", "t": "--time", "W": "--wait", "w": "--nodelist",
}  # fmt: skip
_SHORT_FLAGS: Final = "HOQsvW"
"""The short options that take no value, so another option may follow in the same argument."""
_LONG: Final = frozenset((
    *GPU_OPTIONS, *MEMORY_OPTIONS, *SHAPE_OPTIONS, *CORE_OPTIONS, *_RESOURCE_LIST_OPTIONS, *_SHORT.values(),
    "--acctg-freq",
    "--batch", "--cluster", "--cluster-constraint", "--container", "--cpu-freq", "--delay-boot", "--export",
    "--get-user-env", "--hint", "--mem-bind", "--network", "--no-requeue", "--open-mode", "--power", "--profile",
    "--requeue", "--reservation", "--signal", "--spread-job", "--switches", "--thread-spec", "--threads-per-core",
    "--use-min-nodes", "--wait-all-nodes", "--wckey",
))  # fmt: skip
"""The long options that Libra reads or that have an environment variable. sbatch accepts any unambiguous prefix."""
_CONTAINER_OPTION: Final = re.compile(r"--(no-)?container\b")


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
        not_negative(self, "max_requeues", hint="0 disables requeueing")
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


class SbatchOption(NamedTuple):
    """A parsed sbatch option. Known abbreviations in `name` are expanded to the full long name."""

    name: str
    value: str = ""

    def __str__(self) -> str:
        separator = "=" if self.name.startswith("--") else " "
        return f"{self.name}{separator}{quoted(self.value)}" if self.value else self.name


def quoted(text: str) -> str:
    """Quote text for sbatch, which, unlike a shell, treats backslashes in single quotes as escapes."""
    return shlex.quote(text.replace("\\", "\\\\"))


def parse_options(options: Sequence[str]) -> list[SbatchOption]:
    """Parse sbatch options in any spelling: `--gpus=8`, `--gpus 8`, `-G8`, `-HG 8` or `--exclus`.

    The result keeps their order.
    """
    found: list[SbatchOption] = []
    for word in (word for option in options for word in shlex.split(option, comments=True)):
        if word.startswith("--"):
            name, _, value = word.partition("=")
            longer = [each for each in _LONG if each.startswith(name)]
            found.append(SbatchOption(longer[0] if len(longer) == 1 else name, value))
        elif word.startswith("-"):
            rest = word[1:].lstrip(_SHORT_FLAGS)
            letters, value = word[1:].removesuffix(rest) + rest[:1], rest[1:]
            found += [SbatchOption(_SHORT.get(letter, f"-{letter}")) for letter in letters]
            found[-1:] = [each._replace(value=value) for each in found[-1:]]
        elif found:
            found[-1] = found[-1]._replace(value=word)
    return found


def option_values(options: Sequence[str], *names: str) -> list[str]:
    """Return the values of the options with these long names, in order."""
    return [each.value for each in parse_options(options) if each.name in names]


def names_gpu(name: str, value: str) -> bool:
    """Return whether a `--gres` or `--tres-per-task` option requests a GPU or a share of one (MPS, shard)."""
    return name in _RESOURCE_LIST_OPTIONS and any(map(_GPU_ENTRY.match, value.split(",")))


def for_sbatch(options: Sequence[str]) -> list[str]:
    """Return the options without those of the pyxis container plugin.

    They would put the batch script itself in a container, where `srun` is unavailable.
    """
    return [option for option in options if not _CONTAINER_OPTION.match(option)]


def for_containers(options: Sequence[str]) -> list[str]:
    """Return only the pyxis container options, split into arguments for `srun`."""
    return [word for option in options if _CONTAINER_OPTION.match(option) for word in shlex.split(option)]
