"""The form of the step from one config version to the next."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from libra.migrations.tree import Tree


@dataclass(frozen=True, slots=True)
class OldDefault:
    """The value that a key had by default, or in effect before it existed.

    It is written into a stored config that lacks the key.

    Attributes:
        use: Where the old value counts. A replay uses all three kinds.

            - `kept`: It decides what a run learns, so a resumed run keeps its stored value unless the job sets
              the key.
            - `replayed`: It changes only speed or safety, so a resumed run gets today's default.
            - `estimate`: It belongs to the cost model, so calibration and validation get today's default too.
        applies: Whether a stored config is concerned, for a key of one policy or task.
    """

    key: str
    value: Any
    use: Literal["kept", "replayed", "estimate"]
    applies: Callable[[Tree], bool] = lambda config: True


@dataclass(frozen=True, slots=True)
class Step:
    """What changed between two config versions.

    Attributes:
        retired: The keys that no longer exist.
        convert: Makes any other change in place, such as renaming a key. It runs first.
    """

    defaults: tuple[OldDefault, ...] = ()
    retired: tuple[str, ...] = ()
    convert: Callable[[Tree], None] = lambda config: None
