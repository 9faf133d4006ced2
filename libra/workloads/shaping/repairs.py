"""Cleans up a trace: duplicate and validation rollouts, its train steps, and prompt ids that sources share.

Duplicate and validation rollouts occur in ordinary runs. TRL logs its last table twice, logs a batch again for each
step that reuses it, and logs validation like training. A resumed job rewrites the steps after its checkpoint. Each
rule matches only one such pattern, so other irregular steps are left unchanged.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.core.findings import Finding, counted
from libra.system.tables.names import listed
from libra.workloads.formats.trace import AS_WRITTEN, Trace
from libra.workloads.shaping.groups import size_range
from libra.workloads.table import Ints

_COMMON_SHARE: Final = 0.25
_MIN_DISTINCT_ROLLOUTS: Final = 3
"""The minimum number of distinct rollouts for a match to count as a duplicate. Fewer may match by chance."""
_MAX_CANDIDATES: Final = 3

_Steps = dict[int, Ints]
"""The rollout indices of each train step, in file order."""

_MAX_LISTED_SOURCES = 6


@dataclass(frozen=True)
class Rollouts:
    """The per-rollout arrays used to detect duplicate and validation rollouts.

    Attributes:
        steps: The train step, renumbered from 0.
        step_names: The file's label for each renumbered step.
        prompts: The prompt id, or None if the trace has no ids.
        contents: A hash of the prompt id and lengths.
    """

    steps: Ints
    step_names: Sequence[str]
    prompts: Ints | None
    contents: Ints


def usual_size(sizes: Ints) -> int:
    """Return the most frequent size, breaking ties by the upper median of the tied sizes."""
    values, counts = np.unique(sizes, return_counts=True)
    frequent = values[counts == counts.max()]
    return int(frequent[len(frequent) // 2])


def surplus(rollouts: Rollouts) -> tuple[npt.NDArray[np.bool_], list[str], int]:
    """Find the duplicate and validation rollouts.

    Returns:
        Their mask, messages that explain their removal, and the number of steps that trained on each batch.
    """
    order = np.argsort(rollouts.steps, kind="stable")
    numbers, starts = np.unique(rollouts.steps[order], return_index=True)
    steps: _Steps = dict(zip(numbers.tolist(), np.split(order, starts[1:]), strict=True))
    rules: dict[str, Callable[[_Steps, Rollouts], _Steps]] = {
        "are validation, by their recurring prompts": _without_validation,
        "repeat the rows before them": _without_repeats,
        "were generated again later, as after a resume": _without_rewritten,
        "repeat the step before, which trained on the same batch": _without_reused,
    }
    reasons: list[str] = []
    num_passes = 1
    for reason, rule in rules.items():
        changed = rule(steps, rollouts)
        if rule is _without_reused and changed:
            num_passes = round(len(steps) / (len(steps) - len(changed)))
        if count := sum(len(steps[step]) - len(rows) for step, rows in changed.items()):
            names = listed([rollouts.step_names[step] for step in changed])
            reasons.append(f"{count:,} rollouts of the steps {names} are left out, because they {reason}")
        steps = {step: rows for step, rows in (steps | changed).items() if len(rows)}
    is_surplus = np.ones(len(order), dtype=np.bool_)
    is_surplus[np.concatenate(list(steps.values()))] = False
    return is_surplus, reasons, num_passes


def _batch_size(steps: _Steps) -> int:
    """Infer the batch size as the smallest rollout count that at least 25 % of the train steps have.

    Fall back to the most common count. The last step is ignored, because it may be incomplete.
    """
    sizes = np.array([len(rows) for rows in steps.values()])
    sizes = sizes[:-1] if len(sizes) > 1 else sizes
    values, counts = np.unique(sizes, return_counts=True)
    common = values[counts >= _COMMON_SHARE * len(sizes)]
    return int(common[0]) if len(common) else usual_size(sizes)


def _oversized(steps: _Steps) -> Iterator[tuple[int, Ints, int]]:
    size = _batch_size(steps)
    return ((step, rows, size) for step, rows in steps.items() if len(rows) > size)


def _without_repeats(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """Find train steps in which some rollouts were logged twice, and return their deduplicated rows.

    A repeat is detected only if it directly follows a batch, and copies all of it or its last rows.
    """
    changed: _Steps = {}
    for step, rows, size in _oversized(steps):
        kept, done = [rows[:size]], size
        while done < len(rows):
            count = _num_repeated(rollouts.contents[kept[-1]], rollouts.contents[rows[done:]])
            if not count:
                kept.append(rows[done : done + size])
            done += count or size
        if sum(map(len, kept)) < len(rows):
            changed[step] = np.concatenate(kept)
    return changed


def _num_repeated(before: Ints, after: Ints) -> int:
    """Return the length of the overlap between the end of `before` and the start of `after`."""
    for start in np.flatnonzero(before == after[0]).tolist():
        tail = before[start:]
        is_significant = start == 0 or len(np.unique(tail)) >= _MIN_DISTINCT_ROLLOUTS
        if is_significant and np.array_equal(tail, after[: len(tail)]):
            return len(tail)
    return 0


def _without_rewritten(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """Find train steps that a resumed job generated again, and return the rows of each one's last batch.

    Such a step ends with a whole batch that includes the prompts of all its earlier rows.
    """
    prompts = rollouts.prompts
    changed: _Steps = {}
    if prompts is None:
        return changed
    for step, rows, size in _oversized(steps):
        regular = next((each for each in steps.values() if len(each) == size), rows)
        group_size = usual_size(np.unique(prompts[regular], return_counts=True)[1])
        earlier, last = prompts[rows[:-size]], prompts[rows[-size:]]
        is_whole = not (np.unique(last, return_counts=True)[1] % group_size).any()
        if is_whole and len(earlier) >= group_size and np.isin(earlier, last).all():
            changed[step] = rows[-size:]
    return changed


def _without_reused(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """Find train steps that repeat the previous step's rollouts, and map each to an empty row array.

    If all steps are identical, the table is assumed to be synthetic and nothing is returned.
    """
    changed: _Steps = {}
    before = np.zeros(0, dtype=np.int64)
    for step, rows in steps.items():
        contents = np.sort(rollouts.contents[rows])
        if np.array_equal(contents, before) and len(np.unique(contents)) >= _MIN_DISTINCT_ROLLOUTS:
            changed[step] = rows[:0]
        before = contents
    return changed if len(changed) < len(steps) - 1 else {}


def _without_validation(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """Find train steps that contain validation rollouts, and return each one's remaining rows.

    Validation is recognized by a fixed set of prompts that ends several steps, either after the training
    batch or in its place.
    """
    prompts = rollouts.prompts
    if prompts is None:
        return {}
    pairs = np.unique(prompts * len(steps) + rollouts.steps)
    num_steps = np.bincount(pairs // len(steps))
    size = _batch_size(steps)
    # Validation comes last in a step, so try the final prompts of the largest or most repeated steps.
    ends = sorted(steps.values(), key=lambda rows: (len(rows), num_steps[prompts[rows[-1]]]), reverse=True)
    for last in list(dict.fromkeys(int(prompts[rows[-1]]) for rows in ends))[:_MAX_CANDIDATES]:
        own_steps = np.unique(rollouts.steps[prompts == last])
        if len(own_steps) < 2:
            continue
        is_own = np.isin(pairs % len(steps), own_steps)
        in_all = np.bincount(pairs[is_own] // len(steps), minlength=len(num_steps)) == len(own_steps)
        is_validation = in_all & (num_steps == len(own_steps))
        # A training prompt may recur in exactly these steps across epochs, so first check the rows beyond the
        # batch.
        batches = {step: steps[step][:size] for step in own_steps.tolist()}
        beyond = [np.sort(prompts[steps[step][size:]]) for step in batches]
        is_one_set = len(beyond[0]) > 0 and all(np.array_equal(each, beyond[0]) for each in beyond)
        trained = prompts[np.concatenate(list(batches.values()))]
        if is_one_set and is_validation[beyond[0]].all() and not np.isin(beyond[0], trained).any():
            return batches
        if is_validation.all():
            continue
        kept = {step: steps[step][~is_validation[prompts[steps[step]]]] for step in own_steps.tolist()}
        is_last = all(not len(rows) or rows[0] == steps[step][0] for step, rows in kept.items())
        left = [len(rows) for rows in kept.values() if len(rows)]
        is_beside = bool(left) and min(left) >= size
        # With multiple epochs, all prompts recur equally often, starting from the first step.
        most_others = int(num_steps[~is_validation].max())
        is_instead = len(own_steps) >= most_others + 2 or (most_others == 1 and own_steps[0] > 0)
        if is_last and (is_beside or (is_instead and is_validation.sum() > 1)):
            return kept
    return {}


def contents_of(first_turn: Ints, prompt_tokens: Ints, output_tokens: Ints, prompts: Ints | None) -> Ints:
    """Hash each rollout's prompt id and lengths, for finding duplicates. Collisions are very rare."""
    starts = first_turn[:-1]
    parts = [prompt_tokens[starts], np.add.reduceat(output_tokens, starts), np.diff(first_turn)]
    contents = np.zeros(len(starts), dtype=np.int64) if prompts is None else prompts
    for part in parts:
        contents = contents * 1_000_003 + part  # Overflow is harmless in a hash.
    return contents


def without_surplus(trace: Trace, rollouts: Rollouts, rows: Ints, first_turn: Ints) -> Trace | None:
    """Return the trace without duplicate and validation rollouts, or None if it has none.

    Args:
        rows: Each turn's row in the table.
    """
    is_surplus, reasons, num_passes = surplus(rollouts)
    if not reasons:
        return None
    removed = [Finding.warning("surplus_rollouts", each, AS_WRITTEN, key="workload.tidy") for each in reasons]
    kept_rows = np.sort(rows[np.repeat(~is_surplus, np.diff(first_turn))])
    return replace(
        trace,
        table=trace.table.take(kept_rows),
        groups=None if trace.groups is None else trace.groups[~is_surplus],
        num_passes=num_passes,
        findings=(*trace.findings, *removed),
    )


def filled_step_sizes(steps: Ints, groups: Ints) -> Ints:
    """Return each train step's rollout count, as if undersized groups were padded to the most common size."""
    _, first, sizes = np.unique(groups, return_index=True, return_counts=True)
    filled = np.maximum(sizes, np.bincount(sizes).argmax())
    totals = np.bincount(steps[first], weights=filled).astype(np.int64)
    return totals[totals > 0]


def odd_steps(sizes: Ints) -> list[Finding]:
    """Return a note if any train step's rollout count differs from the most common count."""
    usual = usual_size(sizes)
    odd = sizes[sizes != usual]
    if not len(odd):
        return []
    span = size_range(odd)
    text = (
        f"{len(odd):,} of the {len(sizes):,} recorded steps have {span} rollouts, and the usual one {usual:,}, so "
        "batches of one size are formed from them in their order"
    )
    return [Finding.detail("uneven_steps", text)]


def numbered(keys: Sequence[object]) -> Ints:
    """Encode keys as integers, numbered from 0 in order of first appearance."""
    index: dict[object, int] = {}
    return np.array([index.setdefault(key, len(index)) for key in keys], dtype=np.int64)


def prompts_by_source(prompt_id: Ints, sources: Sequence[str], notes: list[Finding]) -> Ints:
    """Return new prompt ids that are unique across data sources.

    Args:
        notes: Extended with a note if any id occurs in several sources.
    """
    own = numbered(list(zip(prompt_id.tolist(), sources, strict=True)))
    first_rows = np.unique(own, return_index=True)[1]
    num_shared = int(np.count_nonzero(np.bincount(prompt_id[first_rows]) > 1))
    text = "prompt ids occur in several sources, and are a prompt of its own in each"
    notes += counted(num_shared, Finding.detail("shared_prompt_ids", text))
    return own


def group_size_warnings(group_ids: Ints, sources: Sequence[str], n_samples: int) -> list[Finding]:
    """Return a warning if the data sources differ in their typical group size.

    The warning shows how regrouping to `n_samples` changes each source's fraction of the rollouts.

    Args:
        group_ids, sources: Each recorded trajectory's group and data source.
    """
    _, first_rows, sizes = np.unique(group_ids, return_index=True, return_counts=True)
    of_group = np.array(sources, dtype=object)[first_rows]
    names: list[str] = list(dict.fromkeys(of_group.tolist()))
    own = {name: sizes[of_group == name] for name in names}
    usual = {name: usual_size(np.sort(each)) for name, each in own.items()}
    if len(set(usual.values())) < 2:
        return []
    played = {name: int((each + -each % n_samples).sum()) for name, each in own.items()}
    before = {name: int(each.sum()) / len(group_ids) for name, each in own.items()}
    after = {name: count / sum(played.values()) for name, count in played.items()}
    names.sort(key=lambda name: -abs(after[name] - before[name]))
    shares = ", ".join(
        f"{name or 'unnamed'} (groups of {usual[name]}) from {before[name]:.0%} to {after[name]:.0%}"
        for name in names[:_MAX_LISTED_SOURCES]
    )
    text = (
        f"the sources differ in their group sizes, and all are played in groups of n_samples={n_samples}, which "
        f"takes their shares of the rollouts: {shares}"
    )
    fix = "to keep the shares, let n_samples divide every size"
    return [Finding.warning("source_shares", text, fix, key="n_samples")]
