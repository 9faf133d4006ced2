"""The origins of the values that Libra chooses for a job, and how such values are set, found and explained."""

import re
from collections.abc import Mapping
from typing import Any, Final

from libra.config._key_tree import dotted
from libra.config.document import Document
from libra.config.unchecked import origin_at, value_at
from libra.core._parts import Place
from libra.core.errors import UserError, changed

CHOSEN: Final = "chosen for the job"
PLANNED: Final = "planned"
FROM_TABLE: Final = "chosen from the table"
FROM_RECORD: Final = "the recorded job"
RESUMED: Final = "the resumed run"
_HOW: Final = {
    CHOSEN: "for the job",
    PLANNED: "with the planner",
    FROM_TABLE: "for the table",
    FROM_RECORD: "as in the recorded job",
    RESUMED: "as in the resumed run",
}
_DEFAULT: Final = "default"


def fill(document: Document, settings: Mapping[str, Any], origin: str = CHOSEN) -> dict[str, Any]:
    """Set those of the keys that have no value, and return them. A key that the experiment gives never changes."""
    missing = {key: value for key, value in settings.items() if value_at(document, key) is None}
    for key, value in missing.items():
        document.replace(key, value, origin)
    return missing


def given_size(document: Document, key: str, default: int = 0) -> int:
    """Return the whole number that the experiment gives, or the default. Validation reports one that is malformed."""
    value = value_at(document, key)
    return value if type(value) is int and value >= 0 else default


def is_chosen(document: Document, key: str) -> bool:
    """Return whether the key's value is Libra's choice or a default, and not the user's."""
    return value_at(document, key) is None or origin_at(document, key) in (*_HOW, _DEFAULT)


def choices_of(document: Document) -> dict[str, tuple[Any, str]]:
    """Return each value that Libra chose with its origin, by key."""
    keys = (dotted(path) for path, origin in document.origins.items() if origin in _HOW)
    return {key: (value_at(document, key), origin_at(document, key)) for key in keys}


def with_choices_named(error: UserError, document: Document) -> UserError:
    """Return the error with a remark on each value that it mentions and that Libra chose, and the user did not."""
    text = "".join(map(str, error.statement)).replace("colocated", "colocate")
    words = set(re.findall(r"[\w.]+", text))
    remarks = [
        f"{key}={value} {_HOW[origin]}"
        for key, (value, origin) in choices_of(document).items()
        if isinstance(value, int) and not words.isdisjoint((key, key.rpartition(".")[2]))
    ]
    if not remarks:
        return error
    ours = [Place(origin) for origin in _HOW]
    placed = changed(error, lambda part: Place(document.source) if part in ours else part)
    remark = f" (Libra chose {' and '.join(remarks)}; set what differs in your job)"
    if placed.fix:
        return UserError(placed.statement, fix=(placed.fix, remark), also=placed.also)
    return UserError((placed.statement, remark), also=placed.also)
