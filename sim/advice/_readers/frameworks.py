"""The frameworks whose jobs are read. To add one, write a module that follows `Framework` and list it here."""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra._frameworks import verl
from libra._frameworks.files import config_file, program_file, read_text
from libra._frameworks.job import Framework
from libra._frameworks.settings import read_yaml
from libra.core.errors import UserError
from sim.advice._readers.dialects import easyr1, nemo_rl, slime, trl

FRAMEWORKS: Final[tuple[Framework, ...]] = (easyr1, verl, slime, trl, nemo_rl)
"""The first that recognises a file reads it, so a fork stands before its origin."""
TITLES: Final = ", ".join(sorted((each.DIALECT.title for each in FRAMEWORKS), key=str.lower))
_LAUNCHERS: Final = (
    r"^(torch\.distributed|accelerate|deepspeed|ray|debugpy|pdb|cProfile)(\.|$)|(^|/)launch(er)?\.py$"
)
_RUNNERS: Final = r"python|torchrun|accelerate|deepspeed|\b(uv|trl)$|^-m$|^--module$|^[$`]"
"""Found in a word that can run a program, unlike `pgrep` or `cp`, which only name it."""
_OTHER_PROGRAMS: Final = r"(^|_)(eval|sft|dpo|generat|infer|merge|convert|preprocess)"
"""Found in the names of programs that take the same arguments and do not train with RL."""


def framework_of_keys(keys: Collection[str]) -> Framework | None:
    """Return the framework whose YAML files have one of these keys or base files."""
    return next(
        (each for each in FRAMEWORKS if any(re.fullmatch(each.DIALECT.yaml_mark, key) for key in keys)), None
    )


def framework_of_command(texts: Sequence[str], folders: Sequence[Path]) -> tuple[Framework, int] | None:
    """Return the framework that a command starts, and the index of its program among the words."""
    found = _by_words(texts)
    if found is None or "--config" in " ".join(texts).replace("=", " ").split():  # several have that flag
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
        if program is None and mark:  # a program of the user's own
            program = next((i for i in names if i < mark and _is_program(texts, i)), None)
        if program is not None and (mark or any(re.fullmatch(dialect.needs_mark, each) for each in texts)):
            return framework, program
    return None


def _by_config(texts: Sequence[str], folders: Sequence[Path]) -> tuple[Framework, int] | None:
    """Recognise a program of the user's own by the keys of its YAML file, or by the trainer that it imports."""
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
    """Return whether a Python file takes a trainer for RL, or its configuration, from TRL. Raises UserError."""
    pattern = r"(?m)^\s*from trl\b.* import \(?[\w\s,]*(PO(?<!DPO)|RLOO)\w*(Trainer|Config)|\btrl\.[\w.]*GRPO"
    return bool(re.search(pattern, read_text(program)))


def _is_program(texts: Sequence[str], i: int) -> bool:
    """Whether a word names a Python file or module, other than a launcher."""
    is_module = i > 0 and texts[i - 1] == "-m"
    return (is_module or texts[i].lower().endswith(".py")) and not re.search(_LAUNCHERS, texts[i])
