"""Finds the rollouts of a trace that its job never generated for training: repeats, and those of validation.

Trainers leave them in ordinary runs. TRL logs its last table twice, logs a batch again for each step that reuses it,
and logs validation like training. A resumed job writes the steps after its checkpoint a second time. Each rule needs
the pattern that such a writer leaves, so an odd step of another kind stays as it is.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.system.tables.names import listed
from libra.workloads.table import Ints

_COMMON_SHARE: Final = 0.25
_LEAST_LENGTHS: Final = 3
"""Steps with fewer different rollouts may be equal by chance."""
_MOST_CANDIDATES: Final = 3

_Steps = dict[int, Ints]
"""The rollouts of each step, in the order of the file."""


@dataclass(frozen=True)
class Rollouts:
    """One entry for each rollout. steps: counted from 0. step_names: as the file has them, by that count.

    prompts: None if the trace has no ids. contents: equal for rollouts with the same prompt and lengths.
    """

    steps: Ints
    step_names: Sequence[str]
    prompts: Ints | None
    contents: Ints


def usual_size(sizes: Ints) -> int:
    """Return the most frequent size. Of equally frequent ones it is the middle, or else the larger."""
    values, counts = np.unique(sizes, return_counts=True)
    frequent = values[counts == counts.max()]
    return int(frequent[len(frequent) // 2])


def surplus(rollouts: Rollouts) -> tuple[npt.NDArray[np.bool_], list[str]]:
    """Mark the rollouts to leave out, and say why."""
    order = np.argsort(rollouts.steps, kind="stable")
    numbers, starts = np.unique(rollouts.steps[order], return_index=True)
    steps: _Steps = dict(zip(numbers.tolist(), np.split(order, starts[1:]), strict=True))
    rules: dict[str, Callable[[_Steps, Rollouts], _Steps]] = {
        "are validation, by their recurring prompts": _without_validation,
        "repeat the rows before them": _without_repeats,
        "were generated again later, as after a resume": _without_rewritten,
        "repeat the step before, which trained on the same batch. The simulated trainer takes each batch once, so "
        "raise cost.train.time_factor by as many passes": _without_reused,
    }
    reasons: list[str] = []
    for reason, rule in rules.items():
        changed = rule(steps, rollouts)
        if count := sum(len(steps[step]) - len(rows) for step, rows in changed.items()):
            names = listed([rollouts.step_names[step] for step in changed])
            reasons.append(f"{count:,} rollouts of the steps {names} are left out, because they {reason}")
        steps = {step: rows for step, rows in (steps | changed).items() if len(rows)}
    is_surplus = np.ones(len(order), dtype=np.bool_)
    is_surplus[np.concatenate(list(steps.values()))] = False
    return is_surplus, reasons


def _batch_size(steps: _Steps) -> int:
    """Return the smallest common size of a step. The last one may have been cut short, so it does not count."""
    sizes = np.array([len(rows) for rows in steps.values()])
    sizes = sizes[:-1] if len(sizes) > 1 else sizes
    values, counts = np.unique(sizes, return_counts=True)
    common = values[counts >= _COMMON_SHARE * len(sizes)]
    return int(common[0]) if len(common) else usual_size(sizes)


def _oversized(steps: _Steps) -> Iterator[tuple[int, Ints, int]]:
    size = _batch_size(steps)
    return ((step, rows, size) for step, rows in steps.items() if len(rows) > size)


def _without_repeats(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """A table is logged again, whole or its last rows."""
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
    """Return how many of the first entries of `after` are the last ones of `before`."""
    for start in np.flatnonzero(before == after[0]).tolist():
        tail = before[start:]
        is_telling = start == 0 or len(np.unique(tail)) >= _LEAST_LENGTHS
        if is_telling and np.array_equal(tail, after[: len(tail)]):
            return len(tail)
    return 0


def _without_rewritten(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """The last rows of a step are a whole batch, and all earlier ones have its prompts."""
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
    """A step has the same rollouts as the one before. If all steps are alike, the table was made up that way."""
    changed: _Steps = {}
    before = np.zeros(0, dtype=np.int64)
    for step, rows in steps.items():
        contents = np.sort(rollouts.contents[rows])
        if np.array_equal(contents, before) and len(np.unique(contents)) >= _LEAST_LENGTHS:
            changed[step] = rows[:0]
        before = contents
    return changed if len(changed) < len(steps) - 1 else {}


def _without_validation(steps: _Steps, rollouts: Rollouts) -> _Steps:
    """The same prompts end several steps, beyond their batch or in its place."""
    prompts = rollouts.prompts
    if prompts is None:
        return {}
    pairs = np.unique(prompts * len(steps) + rollouts.steps)
    num_steps = np.bincount(pairs // len(steps))
    size = _batch_size(steps)
    # Validation comes last in its step, so its prompts are among those that end the largest or most repeated steps.
    ends = sorted(steps.values(), key=lambda rows: (len(rows), num_steps[prompts[rows[-1]]]), reverse=True)
    for last in list(dict.fromkeys(int(prompts[rows[-1]]) for rows in ends))[:_MOST_CANDIDATES]:
        own_steps = np.unique(rollouts.steps[prompts == last])
        if len(own_steps) < 2:
            continue
        is_own = np.isin(pairs % len(steps), own_steps)
        in_all = np.bincount(pairs[is_own] // len(steps), minlength=len(num_steps)) == len(own_steps)
        is_validation = in_all & (num_steps == len(own_steps))
        # An epoch may bring a training prompt back in just these steps, so the place beyond the batch counts first.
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
        # Epochs make all prompts recur alike, and they begin with the first step.
        most_others = int(num_steps[~is_validation].max())
        is_instead = len(own_steps) >= most_others + 2 or (most_others == 1 and own_steps[0] > 0)
        if is_last and (is_beside or (is_instead and is_validation.sum() > 1)):
            return kept
    return {}
