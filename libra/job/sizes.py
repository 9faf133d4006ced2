"""Early rejection of config values so large that a run would exhaust memory or never finish.

This module needs only YAML, so commands can run the checks before importing NumPy.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, cast

from libra.config.document import apply_sets, load_document
from libra.config.reading.tree import Document, KeyPath, Tree
from libra.core.errors import Subject, UserError

MAX_CELLS: Final = 50_000
"""The maximum number of simulations in a sweep. All are validated and kept in memory before the first runs."""
_LARGEST: Final = 10**9 - 1
_LIMITS: Final = {"n_samples": 100_000, "repeat": 100_000, "batch_size": 10_000_000}
"""Upper limits for the settings that determine how much is in memory at once."""
_NOT_A_SIZE: Final = re.compile(
    r"seed|bytes|flops|params|_s$|_gib$|^max_(?!model_len)|interval|^(warmup_steps|total_steps|num_epochs)$"
)
"""Matches keys exempt from size limits: seeds, physical quantities, and caps or periods that a huge value
disables.
"""
_CHECKED_LATER: Final = frozenset(
    {"num_nodes", "gpus_per_node", "count", "block_size", "max_num_seqs"}
    | {"max_num_batched_tokens", "sweep", "hardware_config", "model_arch_config", "chat_template_kwargs"}
)
"""The keys and sections to skip, because they have their own tighter limits or contain user-defined values."""
_OTHER_OPTIONS: Final = ("--out", "--json", "--write", "--history", "--date", "--wait", "--now", "--deadline")
"""The CLI options whose value may be a long number that is not a size, such as a timestamp as a folder name."""
_EXPERIMENT_COMMANDS: Final = ("run", "sweep", "search", "plan", "fleet", "check", "submit", "preview")


def check_sizes(document: Document) -> None:
    """Raise `UserError` for the first integer in the config that exceeds its key's limit."""
    for path, name, value in _integers(document.tree, (), ""):
        if value > (limit := _LIMITS.get(name, _LARGEST)) and not _NOT_A_SIZE.search(name):
            key = ".".join(map(str, path))
            raise UserError(
                (Subject(key), f" must be at most {limit:,}, not {value:,}"), place=document.origin(path)
            )


def _integers(value: Any, path: KeyPath, name: str) -> Iterator[tuple[KeyPath, str, int]]:
    """Yield `(key path, key name, value)` for each integer, skipping the settings of user-defined classes."""
    if type(value) is int:
        yield path, name, value
    elif isinstance(value, list):
        for index, item in enumerate(cast(list[Any], value)):
            yield from _integers(item, (*path, index), name)
    elif isinstance(value, dict):
        section = cast(Tree, value)
        if ":" not in str(section.get("kind") or section.get("scheduler_type")):
            for key, item in section.items():
                if key not in _CHECKED_LATER:
                    yield from _integers(item, (*path, key), str(key))


def check_command(words: Sequence[str]) -> None:
    """Check a command line and its experiment file for oversized integers.

    Other errors are left to the subcommand.

    Raises:
        UserError: If a value is too large, or `--set` has a space instead of `=`.
    """
    parts = [part for word in words for part in (word.split("=", 1) if word.startswith("--") else [word])]
    options = [(flag, text) for flag, text in pairwise(parts) if flag.startswith("--")]
    for flag, text in options:
        is_size = flag not in _OTHER_OPTIONS and not _NOT_A_SIZE.search(flag.replace("-", "_"))
        is_size &= (words[0], flag) != ("plan", "--gpus")  # The planner reports its own, tighter limit.
        if is_size and re.fullmatch(r"\d{10,99}", text) and int(text) > _LARGEST:
            raise UserError(f"{flag} {text}: must be at most {_LARGEST:,}")
    for flag, key, value in zip(words, words[1:], words[2:], strict=False):
        if flag == "--set" and "=" not in key and not value.startswith("-"):
            raise UserError(f"{flag} {key} {value}: write it as key.path=value, without spaces")
    document = Document()
    with suppress(UserError, OSError):
        if len(words) > 1 and words[0] in _EXPERIMENT_COMMANDS and _is_experiment(Path(words[1])):
            document = load_document(Path(words[1]))
    try:
        apply_sets(document, [text for flag, text in options if flag == "--set"])
    except UserError:
        return
    check_sizes(document)


def _is_experiment(path: Path) -> bool:
    """Return whether `path` is a regular YAML file.

    This excludes pipes, which can be read only once, and the traces that `sim check` accepts.
    """
    return path.suffix.lower() in (".yaml", ".yml") and path.is_file()
