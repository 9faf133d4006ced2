"""The workload config for a job that trains on several sources in given shares."""

import re
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal

from pydantic import Field

from libra.core.errors import Key, Part, UserError, changed
from libra.core.streams import stream
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.parquet import RunWorkload
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.turn_table import TurnTableWorkload

SOURCES: Final = "workload.sources"


@dataclass(frozen=True, slots=True)
class MixSource:
    """One source of a mix. Its `slots` are short for those of its `workload`."""

    workload: Annotated[
        PresetWorkload | TurnTableWorkload | RunWorkload | EnvironmentWorkload, Field(discriminator="kind")
    ]
    """Its prompts: the path of a table or a record, or a workload of kind `preset`, `turns`, `run` or
    `environment`.
    """
    share: float = 1.0
    """Its weight, in groups. Libra divides the shares by their sum."""
    max_in_flight: int | None = None
    """Maximum trajectories of this source in flight; null leaves only `max_concurrent_rollouts`."""

    def __post_init__(self) -> None:
        if not self.share > 0:
            raise ValueError(f"share must be above 0, got {self.share:g}; raise it, or remove the source")
        if self.max_in_flight is not None and self.max_in_flight < 1:
            raise ValueError(f"max_in_flight must be at least 1, or null, got {self.max_in_flight}")


@dataclass(frozen=True, slots=True)
class MixWorkload:
    """A workload that [mixes several sources](../how-to/mixes.md), each with its own table or environment."""

    kind: Literal["mix"] = "mix"
    sources: dict[str, MixSource] = field(default_factory=dict[str, MixSource], hash=False)
    """The sources, by name."""
    shares: Literal["kept", "drawn"] = "kept"
    """What the shares apply to. `kept` holds them among the trained groups, although some sources are slower, or
    are dropped or filtered more often. `drawn` picks each prompt's source at random, as prime-rl does.
    """
    slots: EpisodeSlots | None = None
    """The [concurrency limits](waits.md) that all sources without slots of their own share."""

    def __post_init__(self) -> None:
        if not self.sources:
            raise ValueError("sources is empty; name some, as in {math: {share: 3, workload: math.csv}}")
        for name in self.sources:
            if not re.fullmatch(r"[^.\[\]\s]+", name):
                raise ValueError(f"sources has the name {name!r}; use one without dots, brackets or spaces")
        # A prompt's number says which source it is from, so the order must not depend on how a file lists them.
        object.__setattr__(self, "sources", dict(sorted(self.sources.items())))

    @property
    def fractions(self) -> dict[str, float]:
        """Each source's share over the sum of all shares."""
        total = sum(each.share for each in self.sources.values())
        return {name: each.share / total for name, each in self.sources.items()}

    @property
    def limits(self) -> tuple[tuple[str, float, int | None], ...]:
        """The sources as `ControllerConfig` lists them."""
        return tuple(
            (name, share, self.sources[name].max_in_flight) for name, share in self.fractions.items()
        )


def has_tasks(workload: object) -> bool:
    """Return whether the executor can train on a workload: it is an environment, or a mix of them."""
    if isinstance(workload, MixWorkload):
        return all(has_tasks(each.workload) for each in workload.sources.values())
    return isinstance(workload, EnvironmentWorkload)


def source_seed(seed: int, name: str) -> int:
    """Return a source's own seed, so that two sources with the same data draw different prompts."""
    return int(stream(seed, f"{SOURCES}.{name}").integers(1, 2**31))


def under_source(message: str, name: str) -> str:
    """Rewrite the keys in a message about a job's only workload for that workload as the source `name`."""
    if not name:
        return message
    return re.sub(
        r"(?<![\w/.-])workload(?=\.(?!sources\b)[a-z]|$)", lambda _: f"{SOURCES}.{name}.workload", message
    )


def about_source(message: str, name: str) -> str:
    """Return a note or warning about one source, which names it. Without a name, return the message."""
    label, rest = re.split(r"(?<=^warning: )|(?<=^note: )|^(?!warning: |note: )", message, maxsplit=1)
    return f"{label}source {name}: {under_source(rest, name)}" if name else message


@contextmanager
def in_source(name: str) -> Generator[None]:
    """Make any `UserError` of the block name the source, unless `name` is empty."""

    def renamed(part: Part) -> Part:
        if isinstance(part, Key):
            return replace(part, path=under_source(part.path, name))
        return under_source(part, name) if isinstance(part, str) else part

    try:
        yield
    except UserError as error:
        if not name:
            raise
        found = changed(error, renamed)
        is_named = found.key.startswith(SOURCES)
        raise (found if is_named else UserError(found, key=f"{SOURCES}.{name}")) from None
