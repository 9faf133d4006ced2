"""The registry of framework-specific rollout dump formats, which are recognized by their keys."""

from collections.abc import Collection
from typing import Any, Final, Protocol

from libra.system.tables.names import find_name
from libra.workloads.formats.rollouts import areal, nemo_rl, prime_rl, skyrl
from libra.workloads.formats.rollouts.record import Rollout
from libra.workloads.formats.rollouts.text import Texts


class Dump(Protocol):
    """The interface of a module that reads one RL framework's rollout dumps."""

    @property
    def NAME(self) -> str:  # noqa: N802
        """The name of the format."""
        ...

    @property
    def KEYS(self) -> tuple[str, ...]:  # noqa: N802
        """The record keys that identify this format."""
        ...

    @property
    def ALSO_READ(self) -> tuple[str, ...]:  # noqa: N802
        """The record keys that the reader uses in addition to `KEYS`."""
        ...

    @property
    def HAS_BATCHES(self) -> bool:  # noqa: N802
        """Whether the rollouts dumped for a train step are that step's training batch.

        Otherwise they are the rollouts that finished while that step's weights were being served.
        """
        ...

    def read(self, record: Any, texts: Texts) -> Rollout:
        """Parse one dump record into a rollout, raising `BadMessage` if it is malformed."""
        ...


_ALL: Final[tuple[Dump, ...]] = (areal, nemo_rl, prime_rl, skyrl)
DUMPS: Final = {each.NAME: each for each in _ALL}


def dump_with(names: Collection[str]) -> str | None:
    """Return the name of the dump format whose identifying keys are all in `names`, or None."""
    return next(
        (name for name, each in DUMPS.items() if all(find_name(key, names) for key in each.KEYS)), None
    )
