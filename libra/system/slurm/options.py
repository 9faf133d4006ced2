"""A parser for `slurm.options`, whose entries use the syntax of `#SBATCH` lines."""

import re
import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple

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
