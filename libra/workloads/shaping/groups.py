"""Samples a trace's recorded groups, resizes them to the trainer's group size, and finds those with equal rewards."""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from itertools import chain, cycle, islice
from math import isnan
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from libra.core.errors import UserError
from libra.core.findings import Finding, counted
from libra.core.streams import stream
from libra.system.tables.table import Table
from libra.workloads.shaping.limits import chunks_of
from libra.workloads.shaping.sequences import with_forks_of
from libra.workloads.table import Chunk, Ints, WorkloadSource, agent_columns

_GROUPS_PER_CHUNK = 64
_STEP_NUMBER = re.compile(r"\d+([.,]0*)?")
_FIRST_EXTERNAL_CHAIN_ID = 1 << 40
"""The first id for shared prefixes whose original trajectory is not replayed. It exceeds the trajectory ids
of every epoch.
"""

_TRIES_PER_SAMPLE: Final = 16

_EQUAL_WITHIN: Final = 1e-8


def step_ranks(table: Table, rows: Ints, first_turn: Ints, notes: list[Finding]) -> Ints | None:
    """Return each trajectory's train step, renumbered from 0, or None if the table has no train steps.

    A `step` column that changes within a trajectory counts agent steps, so it is ignored.

    Args:
        rows: Each turn's row in the table.
        notes: Extended with a note if only some steps are numeric.
    """
    if not table.has("step"):
        return None
    labels, steps = table.codes("step")
    stray: list[Finding] = []
    try:
        steps = np.unique(table.floats("step", required=True), return_inverse=True)[1]
    except UserError:  # Non-numeric steps keep their file order.
        stray = _non_numeric_step_notes(table, labels, steps)
    own = steps[rows[first_turn[:-1]]]
    if (np.repeat(own, np.diff(first_turn)) != steps[rows]).any():
        return None
    notes += stray
    return own


def _non_numeric_step_notes(table: Table, labels: list[str], codes: Ints) -> list[Finding]:
    """Return a note on the first non-numeric step, if other steps are numeric.

    Args:
        codes: Each row's index into `labels`.
    """
    is_number = np.array([_STEP_NUMBER.fullmatch(label) is not None for label in labels])
    if is_number.all() or not is_number.any():
        return []
    row = int(np.argmin(is_number[codes]))
    problem = (
        f"{labels[codes[row]]!r} is not a number like the other steps, so it counts as a step of its own, "
        "which may split a group"
    )
    return [Finding.note("stray_step", str(table.error(row, "step", problem)), "give that row's step")]


def recorded_groups(group_ids: Ints) -> list[list[int]]:
    """Return the row indices of each group, sorted by group id."""
    members: dict[int, list[int]] = {}
    for row, group_id in enumerate(group_ids.tolist()):
        members.setdefault(group_id, []).append(row)
    return [members[group_id] for group_id in sorted(members)]


def consecutive_groups(steps: Ints, size: int) -> Ints:
    """Assign group ids so that every `size` consecutive rows of the same train step form a group."""
    order = np.argsort(steps, kind="stable")
    place = np.arange(len(steps)) - np.searchsorted(steps[order], steps[order])
    numbers = np.empty_like(steps)
    numbers[order] = np.cumsum(place % size == 0) - 1
    return numbers


def sampled_groups(
    recorded: list[list[int]],
    prompt_id: Ints,
    played: Callable[[list[int]], list[list[int]]],
    rng: np.random.Generator,
    steps: Ints | None = None,
    trained_groups: int | None = None,
) -> list[list[int]]:
    """Return a trace's groups, as lists of rows, in a random order (sampled without replacement).

    No prompt appears again until all the others have appeared. If the run needs only some of the recorded
    train steps, whole steps are sampled instead, spread across the recorded job.

    Args:
        recorded: The rows of each recorded group.
        prompt_id, steps: Each row's prompt id and train step.
        played: A function that turns a recorded group's shuffled rows into the groups to replay.
    """
    keys: list[float] = rng.random(len(prompt_id)).tolist()
    groups = [group for members in recorded for group in played(sorted(members, key=keys.__getitem__))]
    own_steps = None if steps is None else steps[[group[0] for group in groups]]
    if own_steps is not None and (count := _num_played(own_steps, trained_groups)):
        order = np.lexsort((rng.random(len(groups)), _sampled_turns(own_steps, count, rng)))
        return [groups[i] for i in order.tolist()]
    seen = Counter[int]()
    epochs: list[int] = []
    for prompt in prompt_id[[group[0] for group in groups]].tolist():
        epochs.append(seen[prompt])
        seen[prompt] += 1
    return [groups[i] for i in np.lexsort((rng.random(len(groups)), np.array(epochs))).tolist()]


def group_sizes(trace: WorkloadSource) -> Ints:
    """Return the size of each remaining group in a trace, without consuming the trace."""
    sizes = [np.unique(chunk.group_id, return_counts=True)[1] for chunk in chunks_of(trace)]
    return np.concatenate(sizes) if sizes else np.zeros(0, dtype=np.int64)


def size_range(sizes: Ints) -> str:
    """Format the range of `sizes` as text, such as `4` or `2 to 16`."""
    low, high = int(sizes.min()), int(sizes.max())
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


class RegroupedSource:
    """A workload source that resizes a trace's groups to `n_samples`, assigning new ids.

    Large groups are split, and small ones are filled with trajectories of the groups around them.

    Args:
        sizes: The original group sizes.
    """

    def __init__(self, trace: WorkloadSource, sizes: Ints, n_samples: int, findings: list[Finding]) -> None:
        self.supply, self.trace = trace.supply, trace
        self.findings = [
            *findings,
            Finding.detail(
                "regrouped", f"groups of {size_range(sizes)} become groups of n_samples={n_samples}"
            ),
            *filling_notes(int((-sizes % n_samples).sum()), int(sizes.sum()), n_samples),
        ]
        self._chunks = _regrouped(trace, n_samples)
        self._next = 0

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of resized groups, or None at the end."""
        if self._next == len(self._chunks):
            return None
        self._next += 1
        return self._chunks[self._next - 1]


def _regrouped(trace: WorkloadSource, size: int) -> list[Chunk]:
    chunks: list[Chunk] = []
    chains: dict[int, int] = {}  # Old to new ids, because shared prefixes refer to groups and trajectories.
    first_id, rng = 0, stream(0, "workload.fill")
    for chunk in chunks_of(trace):
        members: dict[int, list[int]] = {}
        for row, group_id in enumerate(chunk.group_id.tolist()):
            members.setdefault(group_id, []).append(row)
        if not members:
            continue
        pools = chunk.data_source or [""] * chunk.num_trajectories
        filler = Filler(pools, size, rng, chunk.first_turn, chunk.prompt_tokens, chunk.output_tokens)
        groups = [group for each in members.values() for group in filler.groups(each)]
        rows = [row for group in groups for row in group]
        taken = _joined(chunk, np.array(rows), np.repeat([group[0] for group in groups], size))
        ids = first_id + np.arange(len(rows))
        for new, old, group_id in zip(
            ids.tolist(), taken.trajectory_id.tolist(), taken.group_id.tolist(), strict=True
        ):
            chains.setdefault(old, new)
            chains.setdefault(-1 - group_id, -1 - new // size)
        prefix = [tuple((chains[chain], n) for chain, n in each if chain in chains) for each in taken.prefix]
        chunks.append(
            replace(
                taken,
                trajectory_id=ids,
                group_id=ids // size,
                sample_index=ids % size,
                group_size=np.full(len(rows), size),
                prefix=tuple(prefix),
            )
        )
        first_id += len(rows)
    return chunks


def _joined(chunk: Chunk, rows: Ints, leaders: Ints) -> Chunk:
    """Select the trajectories at `rows`, giving each filler the prompt and group of its row in `leaders`."""
    taken = select_trajectories(chunk, rows)
    like: Ints = np.where(chunk.group_id[leaders] == taken.group_id, rows, leaders)
    first_turns = chunk.first_turn[like]
    return replace(
        with_first_prompts(taken, chunk.prompt_tokens[first_turns], chunk.prefix_tokens[first_turns]),
        group_id=chunk.group_id[like],
        prompt_id=chunk.prompt_id[like],
        prefix=tuple(chunk.prefix[row] for row in map(int, like)),
    )


class SampledSource:
    """A workload source that replays a run's groups in a randomly sampled order, assigning new ids.

    Args:
        steps: The train step of each recorded group, by group id.
    """

    def __init__(
        self,
        trace: WorkloadSource,
        rng: np.random.Generator,
        findings: list[Finding],
        steps: Mapping[int, int] | None = None,
        trained_groups: int | None = None,
    ) -> None:
        self.supply, self.trace, self.findings = trace.supply, trace, findings
        self._groups: list[list[int]] = []
        self._next = 0
        if chunks := list(chunks_of(trace)):
            whole = concat_chunks(chunks)
            recorded = recorded_groups(whole.group_id)
            own = np.array([steps[each] for each in whole.group_id.tolist()]) if steps else None
            drawn = sampled_groups(
                recorded, whole.prompt_id, lambda members: [sorted(members)], rng, own, trained_groups
            )
            self._whole = reordered(whole, drawn)
            self._groups = recorded_groups(self._whole.group_id)

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of sampled groups, or None at the end."""
        groups = self._groups[self._next : self._next + _GROUPS_PER_CHUNK]
        self._next += len(groups)
        return select_trajectories(self._whole, np.concatenate(groups)) if groups else None


def concat_chunks(chunks: list[Chunk]) -> Chunk:
    """Concatenate chunks, which must all belong to the same run."""
    columns: dict[str, Any] = {}
    for name in (field.name for field in fields(Chunk)):
        if isinstance(getattr(chunks[0], name), np.ndarray):
            columns[name] = np.concatenate([getattr(chunk, name) for chunk in chunks])
    counts = np.concatenate([np.diff(chunk.first_turn) for chunk in chunks])
    columns["first_turn"] = np.append(0, np.cumsum(counts))
    columns["source_id"] = tuple(name for chunk in chunks for name in chunk.source_id)
    columns["prefix"] = tuple(prefix for chunk in chunks for prefix in chunk.prefix)
    if chunks[0].data_source is not None:
        columns["data_source"] = tuple(name for chunk in chunks for name in chunk.data_source or ())
    return replace(chunks[0], **columns)


def reordered(whole: Chunk, groups: list[list[int]]) -> Chunk:
    """Return a run's trajectories in the order of `groups`, which lists each group's rows, with new ids."""
    return _renumbered(select_trajectories(whole, np.concatenate(groups)), [len(each) for each in groups])


def _renumbered(chunk: Chunk, sizes: list[int]) -> Chunk:
    """Renumber trajectories and groups from 0, and update the shared prefixes that refer to them.

    `chunk` must contain the whole run, as consecutive groups of the given `sizes`. Trajectories that shared a
    prefix still share it.
    """
    ids, group_ids = np.arange(chunk.num_trajectories), np.repeat(np.arange(len(sizes)), sizes)
    chains = dict(zip(chunk.trajectory_id.tolist(), ids.tolist(), strict=True))
    chains |= zip((-1 - chunk.group_id).tolist(), (-1 - group_ids).tolist(), strict=True)
    prefix = [
        tuple((chains.setdefault(chain, _FIRST_EXTERNAL_CHAIN_ID + len(chains)), n) for chain, n in each)
        for each in chunk.prefix
    ]
    return replace(chunk, trajectory_id=ids, group_id=group_ids, prefix=tuple(prefix))


def select_trajectories(chunk: Chunk, rows: Ints) -> Chunk:
    """Return a chunk with only the trajectories at `rows`, in that order."""
    counts = np.diff(chunk.first_turn)[rows]
    first_turn = np.concatenate([[0], np.cumsum(counts)])
    shift = np.repeat(chunk.first_turn[rows] - first_turn[:-1], counts)
    turns = shift + np.arange(len(shift))
    picked: list[int] = rows.tolist()
    return Chunk(
        trajectory_id=chunk.trajectory_id[rows],
        group_id=chunk.group_id[rows],
        prompt_id=chunk.prompt_id[rows],
        sample_index=chunk.sample_index[rows],
        group_size=chunk.group_size[rows],
        arrival_s=chunk.arrival_s[rows],
        start_latency_s=chunk.start_latency_s[rows],
        reward=chunk.reward[rows],
        source_id=tuple(chunk.source_id[row] for row in picked),
        prefix=tuple(chunk.prefix[row] for row in picked),
        first_turn=first_turn,
        prompt_tokens=chunk.prompt_tokens[turns],
        output_tokens=chunk.output_tokens[turns],
        prefix_tokens=chunk.prefix_tokens[turns],
        tool=chunk.tool[turns],
        tool_latency_s=chunk.tool_latency_s[turns],
        tool_status=chunk.tool_status[turns],
        payload_tokens=chunk.payload_tokens[turns],
        tool_names=chunk.tool_names,
        forked_tokens=None if chunk.forked_tokens is None else chunk.forked_tokens[rows],
        data_source=chunk.data_source and tuple(chunk.data_source[row] for row in picked),
        **agent_columns(chunk, turns),
    )


def group_of(chunk: Chunk, group_id: int) -> Chunk:
    """Extract one group from a batch of trajectories, as a separate batch."""
    return select_trajectories(chunk, np.flatnonzero(chunk.group_id == group_id))


class Filler:
    """Splits recorded groups into groups of `size`, and fills a short group with other groups' trajectories.

    Copies of a group's own samples would have equal rewards, so a trainer that skips such groups would idle. A
    filler gets the group's prompt, so it is skipped if it would then exceed the trace's longest context. If too few
    fillers are found, the group's own samples are copied after all.

    Args:
        pools: Each row's pool, such as its data source and train step. A group is filled from its own pool.
        first_turn, prompt_tokens, output_tokens: The rows' turns, as in `Chunk`.
    """

    def __init__(
        self,
        pools: Sequence[Hashable],
        size: int,
        rng: np.random.Generator,
        first_turn: Ints,
        prompt_tokens: Ints,
        output_tokens: Ints,
    ) -> None:
        contexts = np.maximum.reduceat(prompt_tokens + output_tokens, first_turn[:-1])
        self._growth = contexts - prompt_tokens[first_turn[:-1]]
        self._room = contexts.max() - prompt_tokens[first_turn[:-1]]
        self._pools, self._size, self._rng = pools, size, rng
        self._rows: dict[Hashable, list[int]] = {}
        self._draws: dict[Hashable, Iterator[int]] = {}
        for row, pool in enumerate(pools):
            self._rows.setdefault(pool, []).append(row)

    def groups(self, members: list[int]) -> list[list[int]]:
        """Split the rows of one prompt's samples into full groups, adding fillers to the end of the last group."""
        groups = [members[start : start + self._size] for start in range(0, len(members), self._size)]
        if missing := self._size - len(groups[-1]):
            pool = self._pools[groups[-1][0]]
            # Cycling uses every row equally often, which keeps their distribution.
            if pool not in self._draws:
                self._draws[pool] = cycle(self._rng.permutation(self._rows[pool]).tolist())
            own, room = list(groups[-1]), self._room[groups[-1][0]]
            tries = islice(self._draws[pool], _TRIES_PER_SAMPLE * missing + len(own))
            drawn = (row for row in tries if row not in own and self._growth[row] <= room)
            groups[-1] += islice(chain(drawn, cycle(own)), missing)
        return groups


def with_first_prompts(chunk: Chunk, first_tokens: Ints, shared_tokens: Ints) -> Chunk:
    """Return the trajectories with new first-prompt and shared-prefix lengths, shifting later prompts to match."""
    starts = chunk.first_turn[:-1]
    shift = np.repeat(first_tokens - chunk.prompt_tokens[starts], np.diff(chunk.first_turn))
    prompts = np.maximum(1, chunk.prompt_tokens + shift)
    prefixes = np.where(shift == 0, chunk.prefix_tokens, np.clip(chunk.prefix_tokens + shift, 0, prompts))
    prefixes[starts] = shared_tokens
    return with_forks_of(chunk, replace(chunk, prompt_tokens=prompts, prefix_tokens=prefixes))


def filling_notes(num_drawn: int, num_recorded: int, size: int) -> list[Finding]:
    """Return a note on how many trajectories were reused to fill short groups, if any were."""
    text = f"trajectories are drawn from the {num_recorded} recorded ones to fill groups of {size}"
    return counted(num_drawn, Finding.note("filled_groups", text, key="n_samples"))


def chosen_order(order: str, seed: int, num_groups: int, trained_groups: int | None) -> str:
    """Resolve `workload.order: auto`: `file` if the seed is 0 and the whole trace is used, otherwise `sample`."""
    if order != "auto":
        return order
    return "sample" if seed or 0 < (trained_groups or 0) < num_groups else "file"


def _num_played(steps: Ints, trained_groups: int | None) -> int | None:
    """Return how many recorded train steps supply `trained_groups` groups, or None if all are needed.

    Args:
        steps: Each group's train step.
    """
    sizes = np.unique(steps, return_counts=True)[1]
    needed = -(-(trained_groups or 0) * len(sizes) // len(steps))
    return needed if 0 < needed < len(sizes) else None


def _sampled_turns(steps: Ints, count: int, rng: np.random.Generator) -> Ints:
    """Sample a replay order for the recorded train steps, and return the position of each group's step.

    One step is sampled from each of `count` equal segments of the job, so that a short run sees both early
    and late lengths. These steps come first, in chronological order, so that policies learn only from earlier
    steps. The rest follow, in case more are needed.
    """
    ranks = np.unique(steps, return_inverse=True)[1]
    num_steps = int(ranks.max()) + 1
    drawn = [rng.choice(stretch) for stretch in np.array_split(np.arange(num_steps), count)]
    position = count + rng.permutation(num_steps)
    position[drawn] = np.arange(count)
    return position[ranks]


def share_notes(steps: Ints, trained_groups: int | None, order: str) -> list[Finding]:
    """Return a note if the run replays only some of the recorded train steps.

    Args:
        steps: Each group's train step.
    """
    if trained_groups is None or (count := _num_played(steps, trained_groups)) is None:
        return []
    share = f"the run plays {trained_groups / len(steps):.0%} of the recorded rollouts"
    of_all = f"{count:,} of {len(np.unique(steps)):,} steps"
    how = {"file": f", the first {of_all}", "shuffle": ", shuffled"}
    return [Finding.detail("played_share", share + how.get(order, f": {of_all}, drawn from the whole job"))]


def are_equal(rewards: Sequence[float]) -> bool:
    """Return whether a group's rewards are all known and equal."""
    return not any(map(isnan, rewards)) and max(rewards) - min(rewards) <= _EQUAL_WITHIN


def in_equal_groups(chunk: Chunk) -> NDArray[np.bool_]:
    """Return a mask of the trajectories whose group's rewards are all equal."""
    rewards: dict[int, list[float]] = {}
    for group_id, reward in zip(chunk.group_id.tolist(), chunk.reward.tolist(), strict=True):
        rewards.setdefault(group_id, []).append(reward)
    return np.isin(chunk.group_id, [group_id for group_id, own in rewards.items() if are_equal(own)])


def computed_share(source: WorkloadSource, most: int) -> float:
    """Return the fraction of training tokens left after skipping groups whose rewards are all equal.

    Args:
        most: The approximate number of trajectories to read from the start of `source`.
    """
    count = computed = total = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        last = chunk.first_turn[1:] - 1
        tokens = chunk.prompt_tokens[last] + chunk.output_tokens[last]
        computed += int(tokens[~in_equal_groups(chunk)].sum())
        total += int(tokens.sum())
        count += chunk.num_trajectories
    return computed / total if total else 1.0


def unequal_share(source: WorkloadSource, most: int) -> float:
    """Return the fraction of trajectories in groups whose rewards are not all equal.

    Args:
        most: The approximate number of trajectories to read from the start of `source`.
    """
    count = unequal = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        unequal += int((~in_equal_groups(chunk)).sum())
        count += chunk.num_trajectories
    return unequal / count if count else 1.0
