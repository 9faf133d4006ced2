"""The record of one rollout, which every log of texts or tokens is read into, and the turn table that they make."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from libra.system.tables.table import Ints, Table
from libra.workloads.formats.messages import Turn


@dataclass(slots=True)
class Rollout:
    """One sampled trajectory. A text is empty if the log does not tell it.

    turns: what the model wrote, each with the environment's reply. is_counted: the log has their token counts.
    step: the train step. prompt: the same in every epoch. group: by default, the rollouts of a prompt in one step.
    reward: as it is stored. remarks: what was assumed of it, each of which continues "12 rollouts".
    continues: its turns belong to the rollout before it, which was saved in several parts.
    forked_tokens: trained on besides its last context. is_padding: the trainer made it up to fill a batch.
    source: its data set or environment. start_s: how long its sandbox took to start.
    """

    turns: list[Turn]
    is_counted: bool = False
    name: str = ""
    step: str = ""
    prompt: str = ""
    group: str = ""
    reward: Any = None
    remarks: tuple[str, ...] = ()
    continues: bool = False
    forked_tokens: int = 0
    is_padding: bool = False
    source: str = ""
    start_s: float | None = None


def identity_of(prompt: object) -> str:
    """Return an id for a prompt that has none, from its text or its tokens."""
    return hashlib.sha256(ascii(prompt).encode()).hexdigest()[:32]


def date_groups_by_their_end(rollouts: Sequence[Rollout]) -> None:
    """Give each group the step of its last rollout, for trainers whose groups can span several steps."""
    last: dict[tuple[str, str, str], int] = {}
    dated = [each for each in rollouts if each.group and each.step.isdecimal()]
    for rollout in dated:
        key = rollout.source, rollout.group, rollout.prompt
        last[key] = max(last.get(key, 0), int(rollout.step))
    for rollout in dated:
        rollout.step = str(last[rollout.source, rollout.group, rollout.prompt])


def group_numbers(rollouts: Sequence[Rollout]) -> Ints | None:
    """Return a number for each rollout's group, or None if the log names no group."""
    if not any(each.group for each in rollouts):
        return None
    numbers: dict[tuple[str, str, str], int] = {}
    keys = [(each.step, each.source, each.group or f"\0{each.prompt}") for each in rollouts]
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], dtype=np.int64)


def turn_table(path: Path, rollouts: Sequence[Rollout]) -> Table:
    """Return a row for each turn. A column without any value is left out."""
    prompts: dict[tuple[str, str, str], str] = {}
    rows: list[tuple[Any, ...]] = []
    for rollout, name in zip(rollouts, _unique_names(rollouts), strict=True):
        prompt = rollout.prompt
        if rollout.group:  # A group has one prompt, even if its environment words that anew for each sample.
            prompt = prompts.setdefault(
                (rollout.step, rollout.source, rollout.group), prompt or rollout.group
            )
        facts = rollout.step or None, prompt or None, rollout.reward, rollout.source or None, rollout.start_s
        for number, turn in enumerate(rollout.turns):
            forked_tokens = rollout.forked_tokens if number == 0 else 0
            rows.append((name, number, *facts, forked_tokens or None, *turn))
    of_rollout = ("step", "prompt_id", "reward", "data_source", "start_latency_s")
    names = ("trajectory_id", "turn", *of_rollout, "forked_tokens", *Turn._fields)
    columns = zip(names, map(list, zip(*rows, strict=True)), strict=True)
    known = {name: values for name, values in columns if any(value is not None for value in values)}
    return Table(path, known, range(1, len(rows) + 1), "turn")


def _unique_names(rollouts: Sequence[Rollout]) -> list[str]:
    """A repeated name gets a suffix, such as #2."""
    names: dict[str, None] = {}
    uses = Counter[str]()
    for rollout in rollouts:
        name = rollout.name
        uses[rollout.name] += 1
        number = uses[rollout.name] - 1
        while name in names:
            number += 1
            name = f"{rollout.name}#{number}"
        names[name] = None
    return list(names)
