"""Reads `slurm.options`, whose entries are written as on an `#SBATCH` line."""

import re
import shlex
from collections.abc import Sequence
from typing import Final

_OF_CONTAINER: Final = re.compile(r"--(no-)?container\b")


def option_values(options: Sequence[str], *names: str) -> list[str]:
    """Return the values that these options are given, in order: `--mem=8G`, `--mem 8G`, `-c 4` or `-c4`."""
    words = [word for option in options for word in shlex.split(option)]
    found: list[str] = []
    for word, following in zip(words, [*words[1:], ""], strict=False):
        name, _, value = word.partition("=") if word.startswith("--") else (word[:2], "", word[2:])
        if name in names:
            found.append(value or following)
    return found


def for_sbatch(options: Sequence[str]) -> list[str]:
    """Return the options without those of pyxis, which would put the driver where it has no `srun`."""
    return [option for option in options if not _OF_CONTAINER.match(option)]


def for_containers(options: Sequence[str]) -> list[str]:
    """Return the options of pyxis, as words for `srun`."""
    return [word for option in options if _OF_CONTAINER.match(option) for word in shlex.split(option)]
