"""Check the `executor` block for the simulator, which prices some of its keys and would ignore a misspelt one."""

from difflib import get_close_matches
from typing import Any, Final, cast

from libra.config.document import Document, Tree
from libra.config.job._executor_keys import KEYS
from libra.config.job.trainer_spec import ALIASES, is_real_job
from libra.config.validate import hint_for
from libra.core.errors import UserError

_OF_A_REAL_JOB: Final = ("model_path", "trainer", "weight_sync")
_TYPES: Final = {"number": ((int, float), "a number"), "flag": ((bool,), "true or false")}


def check_executor_keys(document: Document) -> None:
    """Raise `UserError` for an unknown key or a value of another type. The executor checks the values' ranges.

    Outside a real job nothing of the block is read, so only what resembles a key that makes a real job is checked.
    """
    block = document.tree.get("executor")
    if not is_real_job(document):
        names = document.section(("executor",)).tree
        block = {name: None for name in names if get_close_matches(name, _OF_A_REAL_JOB, cutoff=0.7)}
    _check(block, ("executor",), document)


def _check(value: Any, path: tuple[str, ...], document: Document) -> None:
    key = ".".join(path)
    if value is None or KEYS.get(key) == "other" or key in ALIASES:  # an alias is validated once it is merged
        return
    if key in KEYS:
        types, wanted = _TYPES[KEYS[key]]
        if type(value) not in types:
            raise UserError(f"must be {wanted}, not {value!r:.40}", place=document.origin(path), key=key)
        return
    if not isinstance(value, dict):
        raise UserError(
            f"must be a mapping of keys to values, not {value!r:.40}", place=document.origin(path), key=key
        )
    known = list(dict.fromkeys(each.split(".")[len(path)] for each in KEYS if each.startswith(f"{key}.")))
    for name, item in cast(Tree, value).items():
        if name not in known:
            raise UserError(
                f"unknown key{hint_for((*path, name), known)}",
                place=document.origin((*path, name)),
                key=f"{key}.{name}",
            )
        _check(item, (*path, name), document)
