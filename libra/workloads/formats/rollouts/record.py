"""The common `Rollout` type for all log formats, and its conversion to a table of turns."""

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
    """One sampled trajectory parsed from a log. String fields are empty if the log lacks them.

    Attributes:
        turns: The model's generations, each with the environment's reply.
        is_counted: Whether the token counts come from the log.
        step: The train step.
        prompt: A prompt id that is stable across epochs.
        group: The group id. By default, a prompt's rollouts in one step form a group.
        reward: The reward as logged.
        remarks: Assumptions made in parsing, each worded to complete a note that starts "12 rollouts".
        continues: Whether these turns belong to the previous rollout, which was logged in several parts.
        forked_tokens: Tokens trained on in addition to the final context, from earlier LLM calls that are
            trained as separate sequences.
        is_padding: Whether the trainer added this row to fill a batch.
        source: The dataset or environment.
        start_s: The sandbox startup time.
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
    """Derive an id for a prompt by hashing its text or tokens."""
    return hashlib.sha256(ascii(prompt).encode()).hexdigest()[:32]


def date_groups_by_their_end(rollouts: Sequence[Rollout]) -> None:
    """Give all rollouts of a group the latest train step among them.

    This is for frameworks in which a group's rollouts can finish in different steps.
    """
    last: dict[tuple[str, str, str], int] = {}
    dated = [each for each in rollouts if each.group and each.step.isdecimal()]
    for rollout in dated:
        key = rollout.source, rollout.group, rollout.prompt
        last[key] = max(last.get(key, 0), int(rollout.step))
    for rollout in dated:
        rollout.step = str(last[rollout.source, rollout.group, rollout.prompt])


def group_numbers(rollouts: Sequence[Rollout]) -> Ints | None:
    """Return each rollout's group number, or None if the log has no group ids."""
    if not any(each.group for each in rollouts):
        return None
    numbers: dict[tuple[str, str, str], int] = {}
    keys = [(each.step, each.source, each.group or f"\0{each.prompt}") for each in rollouts]
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], dtype=np.int64)


def turn_table(path: Path, rollouts: Sequence[Rollout]) -> Table:
    """Build a table with one row per turn, omitting columns that have no values."""
    prompts: dict[tuple[str, str, str], str] = {}
    rows: list[tuple[Any, ...]] = []
    for rollout, name in zip(rollouts, _unique_names(rollouts), strict=True):
        prompt = rollout.prompt
        # A group has one prompt id, even if the environment rewords the prompt for each sample.
        if rollout.group:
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
    """Return the rollouts' names, with a suffix such as `#2` on duplicates."""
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
