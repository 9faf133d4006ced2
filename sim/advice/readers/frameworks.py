"""Detection of which supported RL framework a command or config file uses.

To add a framework, implement `Framework` in a module and list it here.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.frameworks import verl
from libra.frameworks.files import config_file, program_file, read_text
from libra.frameworks.job import Framework
from libra.frameworks.settings import read_yaml
from sim.advice.readers.dialects import easyr1, nemo_rl, slime, trl

FRAMEWORKS: Final[tuple[Framework, ...]] = (easyr1, verl, slime, trl, nemo_rl)
"""The supported frameworks. The first match wins, so a fork must precede its upstream project."""
TITLES: Final = ", ".join(sorted((each.DIALECT.title for each in FRAMEWORKS), key=str.lower))
_LAUNCHERS: Final = (
    r"^(torch\.distributed|accelerate|deepspeed|ray|debugpy|pdb|cProfile)(\.|$)|(^|/)launch(er)?\.py$"
)
_RUNNERS: Final = r"python|torchrun|accelerate|deepspeed|\b(uv|trl)$|^-m$|^--module$|^[$`]"
"""A regex for commands that run a program, unlike `pgrep` or `cp`, which only mention it."""
_OTHER_PROGRAMS: Final = r"(^|_)(eval|sft|dpo|generat|infer|merge|convert|preprocess)"
"""A regex for names of programs that take the same arguments but do no RL training."""


def framework_of_keys(keys: Collection[str]) -> Framework | None:
    """Identify the RL framework from a YAML config's keys or base file names, or return None."""
    return next(
        (each for each in FRAMEWORKS if any(re.fullmatch(each.DIALECT.yaml_mark, key) for key in keys)), None
    )


def framework_of_command(texts: Sequence[str], folders: Sequence[Path]) -> tuple[Framework, int] | None:
    """Return the RL framework that a command launches and the index of its entry point in `texts`, or None."""
    found = _by_words(texts)
    # Several frameworks have this flag.
    if found is None or "--config" in " ".join(texts).replace("=", " ").split():
        found = _by_config(texts, folders) or found
    if found is None or (found[1] and not any(re.search(_RUNNERS, each) for each in texts[: found[1]])):
        return None
    name = re.split(r"[./]", texts[found[1]].lower().removesuffix(".py"))[-1]
    return None if re.search(_OTHER_PROGRAMS, name) and not re.search(r"grpo|ppo|rl(_|$)", name) else found


def _by_words(texts: Sequence[str]) -> tuple[Framework, int] | None:
    names = [i for i, text in enumerate(texts) if "=" not in text]
    for framework in FRAMEWORKS:
        dialect = framework.DIALECT
        mark = next((i for i, text in enumerate(texts) if re.fullmatch(dialect.mark, text, re.S)), 0)
        program = next((i for i in names if re.fullmatch(dialect.program, texts[i])), None)
        if program is None and mark:  # The user's own program.
            program = next((i for i in names if i < mark and _is_program(texts, i)), None)
        if program is not None and (mark or any(re.fullmatch(dialect.needs_mark, each) for each in texts)):
            return framework, program
    return None


def _by_config(texts: Sequence[str], folders: Sequence[Path]) -> tuple[Framework, int] | None:
    """Identify a custom program's RL framework from its YAML config or its imports.

    Return the framework and the program's index in the command's words, `texts`, or None.
    """
    at = next((i for i, text in enumerate(texts) if "=" not in text and _is_program(texts, i)), None)
    if at is None:
        return None
    arguments, program = " ".join(texts[at:]), program_file(texts[at], folders)
    name, folder = (
        "".join(re.findall(rf" (?:{flags})[ =](\S+)", arguments)[-1:])
        for flags in ("--config|--config-name|-cn|config", "--config-path|--config-dir|-cp")
    )
    keys: list[str] = []
    with suppress(UserError):
        if path := config_file(program, folders, name, folder):
            keys += read_yaml(path, lambda name, place: keys.append(name), []).entries
        if not keys and program and imports_trl(program):
            return trl, at
    return (framework, at) if (framework := framework_of_keys(keys)) else None


def imports_trl(program: Path) -> bool:
    """Return whether a Python file imports an RL trainer or its config from TRL.

    Raises:
        UserError: If the file cannot be read.
    """
    pattern = r"(?m)^\s*from trl\b.* import \(?[\w\s,]*(PO(?<!DPO)|RLOO)\w*(Trainer|Config)|\btrl\.[\w.]*GRPO"
    return bool(re.search(pattern, read_text(program)))


def _is_program(texts: Sequence[str], i: int) -> bool:
    """Return whether `texts[i]` is a Python file or module other than a launcher."""
    is_module = i > 0 and texts[i - 1] == "-m"
    return (is_module or texts[i].lower().endswith(".py")) and not re.search(_LAUNCHERS, texts[i])
