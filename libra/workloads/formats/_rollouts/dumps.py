"""The trainers whose dumps have keys of their own."""

from collections.abc import Collection
from typing import Any, Final, Protocol

from libra.system.tables.names import find_name
from libra.workloads.formats._rollouts import areal, nemo_rl, prime_rl, skyrl
from libra.workloads.formats._rollouts.record import Rollout
from libra.workloads.formats._rollouts.text import Texts


class Dump(Protocol):
    """What a module that reads one trainer's dump provides."""

    @property
    def NAME(self) -> str:  # noqa: N802
        """The name of the format."""
        ...

    @property
    def KEYS(self) -> tuple[str, ...]:  # noqa: N802
        """The keys by which a record is recognised."""
        ...

    @property
    def ALSO_READ(self) -> tuple[str, ...]:  # noqa: N802
        """The other keys that are read."""
        ...

    @property
    def HAS_BATCHES(self) -> bool:  # noqa: N802
        """Whether a step holds its batch. Otherwise it holds what finished while that step's weights served."""
        ...

    def read(self, record: Any, texts: Texts) -> Rollout:
        """Return the rollout of a record. Raises BadMessage."""
        ...


_ALL: Final[tuple[Dump, ...]] = (areal, nemo_rl, prime_rl, skyrl)
DUMPS: Final = {each.NAME: each for each in _ALL}


def dump_with(names: Collection[str]) -> str | None:
    """Return the name of the format whose records have these keys."""
    return next(
        (name for name, each in DUMPS.items() if all(find_name(key, names) for key in each.KEYS)), None
    )
