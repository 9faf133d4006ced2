"""Workloads with several data sources: their config and their readers.

With `count` sources, the source at `index` has the group ids `index`, `index + count` and so on. Every scheduling
policy therefore sees the same groups under the same ids, and a resumed run knows its position in each source.
"""

import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal

import numpy as np
from pydantic import Field

from libra.core.errors import Key, Part, UserError, changed
from libra.core.findings import Finding
from libra.core.ids import Supply
from libra.core.streams import stream
from libra.core.views import ClusterView
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.parquet import RunWorkload
from libra.workloads.shaping.groups import group_of
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import Chunk, Ints, WorkloadSource
from libra.workloads.turn_table import TurnTableWorkload

SOURCES: Final = "workload.sources"


@dataclass(frozen=True, slots=True)
class MixSource:
    """One data source of a job that has several. Its `slots` key is short for `workload.slots`."""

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
        """Each data source's share of the groups, normalized to sum to 1."""
        total = sum(each.share for each in self.sources.values())
        return {name: each.share / total for name, each in self.sources.items()}

    @property
    def limits(self) -> tuple[tuple[str, float, int | None], ...]:
        """Each data source's (name, normalized share, `max_in_flight`), for `ControllerConfig`."""
        return tuple(
            (name, share, self.sources[name].max_in_flight) for name, share in self.fractions.items()
        )


def has_tasks(workload: object) -> bool:
    """Return whether the executor can train on a workload, which needs a real environment for every data source."""
    if isinstance(workload, MixWorkload):
        return all(has_tasks(each.workload) for each in workload.sources.values())
    return isinstance(workload, EnvironmentWorkload)


def source_seed(seed: int, name: str) -> int:
    """Derive the seed of one data source, so that two sources with the same data draw different prompts."""
    return int(stream(seed, f"{SOURCES}.{name}").integers(1, 2**31))


def under_source(message: str, name: str) -> str:
    """Rewrite `workload.<key>` in a message as `workload.sources.<name>.workload.<key>`, unless `name` is empty."""
    if not name:
        return message
    return re.sub(
        r"(?<![\w/.-])workload(?=\.(?!sources\b)[a-z]|$)", lambda _: f"{SOURCES}.{name}.workload", message
    )


def about_source(finding: Finding, name: str) -> Finding:
    """Add a data source's name to a finding. If `name` is empty, return the finding unchanged."""
    return (
        finding.with_keys(lambda text: under_source(text, name)).about(f"source {name}") if name else finding
    )


@contextmanager
def in_source(name: str) -> Generator[None]:
    """Rewrite any `UserError` raised in this context to refer to the data source `name`, unless that is empty."""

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


class MixPart:
    """A reader for one of a job's data sources, which gives its trajectories job-wide ids and the source's name."""

    supply = Supply.PULL

    def __init__(self, source: WorkloadSource, name: str, index: int, count: int, n_samples: int) -> None:
        self.source, self.name, self.count = source, name, count
        self._index, self._n_samples = index, n_samples

    def next_chunk(self) -> Chunk | None:
        """Return this data source's next batch of trajectories, or None at the end."""
        chunk = self.source.next_chunk()
        return None if chunk is None else self._renumbered(chunk)

    def _renumbered(self, chunk: Chunk) -> Chunk:
        def chain_id(chain: int) -> int:
            return self._trajectory_id(chain) if chain >= 0 else -1 - self._group_id(-1 - chain)

        return replace(
            chunk,
            trajectory_id=self._trajectory_id(chunk.trajectory_id),
            group_id=self._group_id(chunk.group_id),
            prompt_id=self._group_id(chunk.prompt_id),
            prefix=tuple(tuple((chain_id(chain), tokens) for chain, tokens in each) for each in chunk.prefix),
            data_source=(self.name,) * chunk.num_trajectories,
        )

    def _group_id[IdsT: (int, Ints)](self, own: IdsT) -> IdsT:
        return own * self.count + self._index

    def _trajectory_id[IdsT: (int, Ints)](self, own: IdsT) -> IdsT:
        return self._group_id(own // self._n_samples) * self._n_samples + own % self._n_samples


class MixedSource:
    """A reader that interleaves several data sources in proportion to their shares, until any source ends.

    Only estimates read this order. A run instead draws from `parts`, with a `Mixer` choosing each source.
    """

    supply = Supply.PULL

    def __init__(self, config: MixWorkload, parts: Mapping[str, WorkloadSource]) -> None:
        self.config, self.parts = config, parts
        self._groups = self._interleaved()

    def next_chunk(self) -> Chunk | None:
        """Return the next group, or None at the end."""
        return next(self._groups, None)

    def _interleaved(self) -> Iterator[Chunk]:
        sources = [_groups_of(each) for each in self.parts.values()]
        gaps = 1 / np.array(list(self.config.fractions.values()))
        due = gaps / 2
        while (group := next(sources[index := int(due.argmin())], None)) is not None:
            due[index] += gaps[index]
            yield group


def _groups_of(source: WorkloadSource) -> Iterator[Chunk]:
    for chunk in iter(source.next_chunk, None):
        yield from (group_of(chunk, each) for each in dict.fromkeys(chunk.group_id.tolist()))


def exhausted_sources(view: ClusterView) -> list[str]:
    """Return a warning for each data source that has run out of prompts."""
    return [
        f"the source {name} ran out of prompts, and no other takes its place; give it more, or lower its share"
        for name, each in view.sources.items()
        if each.is_exhausted
    ]
