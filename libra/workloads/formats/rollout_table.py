"""Conversion of tables with one row per rollout into turn tables, accepting common column names.

If a name is ambiguous, the error identifies the column and suggests a mapping that resolves it.
"""

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

import numpy as np

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.system.tables.names import find_name, folded, listed
from libra.system.tables.reader import TableFile
from libra.system.tables.table import Ints, Table
from libra.workloads.formats.trace import (
    MAPPING_HINT,
    REWARD_COLUMNS,
    SOURCE_COLUMNS,
    TASK_COLUMNS,
    TOKEN_COLUMNS,
)

ROLLOUT_TABLE: Final = "table of rollouts"

_NUM_ROWS: Final = 4096
"""The number of leading rows inspected to infer a table's structure."""
_TURN: Final = re.compile(r"(turn|round)(id|idx|index|no|num|number)?")
_EPISODE: Final = re.compile(
    r"(episode|traj|trajectory|rollout|session|conversation|dialog|dialogue)(id|idx|index)?"
)
_MIN_PAIRS: Final = 4


def _length_names(*subjects: str) -> tuple[str, ...]:
    forms = ("{}_tokens", "{}_len", "{}_length", "num_{}_tokens", "n_{}_tokens", "{}_token_count")
    return tuple(form.format(subject) for subject in subjects for form in forms)


SYNONYMS: Final = {
    "prompt_tokens": _length_names("prompt", "input", "query"),
    "output_tokens": _length_names("output", "response", "completion", "generated", "generation", "gen"),
    "prompt_id": (
        *TASK_COLUMNS,
        *("example_id", "question_id", "problem_id", "instance_id", "qid", "uid"),
        *("prompt_index", "prompt_idx", "group_index", "group_idx"),
    ),
    "step": ("step", "global_step", "train_step", "training_step", "rollout_step", "iteration", "epoch"),
    "reward": (*REWARD_COLUMNS, "score"),
}
"""The accepted names for each of Libra's columns. Libra's own name comes first and takes precedence."""
_MEANINGS: Final = {
    "prompt_tokens": "the prompt's tokens",
    "output_tokens": "the generated tokens",
    "prompt_id": "the prompt's id",
}


def _spellings(ours: str, names: Collection[str]) -> list[str]:
    return [found for name in SYNONYMS[ours] if (found := find_name(name, names))]


def has_column(ours: str, names: Collection[str]) -> bool:
    """Return whether `names` includes the standard trace column name `ours` or one of its synonyms."""
    return bool(_spellings(ours, names))


def synonyms_in(file: TableFile, mapping: Mapping[str, str]) -> dict[str, str]:
    """Map standard trace column names to their synonyms in the file, skipping those already in `mapping`.

    Raises:
        UserError: If several of the file's columns match one token count column, or the prompt id.
    """
    taken = {folded(name) for name in mapping.values()}
    names = [name for name in file.names if folded(name) not in taken]
    found = {
        ours: spellings
        for ours, others in SYNONYMS.items()
        if not mapping.keys() & set(others) and (spellings := _spellings(ours, names))
    }
    chosen = {ours: spellings[0] for ours, spellings in found.items()}
    unclear = [
        ours for ours in _MEANINGS if len(found.get(ours, ())) > 1 and not find_name(ours, found[ours])
    ]
    if unclear:
        what = ", and ".join(f"{' or '.join(found[ours])} may be {_MEANINGS[ours]}" for ours in unclear)
        raise _ambiguity_error(
            file, f"column {what}", {**mapping, **{ours: chosen[ours] for ours in unclear}}
        )
    return chosen


def require_one_prompt_id(file: TableFile, table: Table, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if several of a table's columns may be the prompt id, and they group its rows differently."""
    names = [name for name in TASK_COLUMNS if table.has(name)]
    if len(names) < 2 or table.has("prompt_id"):
        return
    first, *others = (table.codes(name)[1] for name in names)
    if not all(_is_same_within(first, ids) and _is_same_within(ids, first) for ids in others):
        labels = [table.labels.get(name, name) for name in names]
        what = f"column {' or '.join(labels)} may be {_MEANINGS['prompt_id']}"
        finest = max(names, key=lambda name: len(table.codes(name)[0]))
        raise _ambiguity_error(file, what, {**mapping, "prompt_id": labels[names.index(finest)]})


def require_meaning(file: TableFile, table: Table, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if a token count column is missing, or the prompt id may be under an unknown name."""
    has_prompts = table.first_of(*TASK_COLUMNS) is not None
    if has_prompts and table.has(*TOKEN_COLUMNS):
        return
    spare = file.read({name: name for name in table.unused}, limit=table.num_rows) if table.unused else None
    guesses = {} if spare is None else _guesses(table, spare)
    missing = [name for name in TOKEN_COLUMNS if not table.has(name)]
    if guesses and guesses.keys() >= set(missing):
        what = ", and ".join(f"{theirs} may be {_MEANINGS[ours]}" for ours, theirs in guesses.items())
        raise _ambiguity_error(file, f"no column {' or '.join(guesses)}, but {what}", {**mapping, **guesses})
    table.require(*TOKEN_COLUMNS, otherwise=("set ", MAPPING_HINT))


def _guesses(table: Table, spare: Table) -> dict[str, str]:
    """Guess from their values which unrecognized columns (`spare`) are the prompt id and token counts.

    The guess relies on a prompt's samples having the same prompt length but different output lengths.
    """
    names = {name: spare.codes(name)[1] for name in spare.columns}
    counts = [name for name in names if _is_count(spare, name) and "total" not in folded(name)]
    task = table.first_of(*TASK_COLUMNS)
    guesses: dict[str, str] = {}

    def guess(ours: str, among: Collection[str], fits: Callable[[Ints], bool]) -> None:
        free = (name for name in among if name not in guesses.values() and fits(names[name]))
        if not table.has(ours) and (name := next(free, None)):
            guesses[ours] = name

    if task is None and table.has("prompt_tokens"):
        lengths = table.codes("prompt_tokens")[1]
        guess("prompt_id", names, lambda ids: 1 < ids.max() + 1 < len(ids) and _is_same_within(ids, lengths))
    prompts = table.codes(task)[1] if task else np.arange(table.num_rows)
    largest_first = sorted(counts, key=lambda name: -int(spare.ints(name).max()))
    guess(
        "prompt_tokens", largest_first, lambda values: task is not None and _is_same_within(prompts, values)
    )
    guess("output_tokens", largest_first, lambda values: True)
    guess("prompt_tokens", largest_first, lambda values: True)
    return guesses


def _is_count(table: Table, name: str) -> bool:
    with suppress(UserError):
        return bool(table.ints(name).min() > 0)
    return False


def _is_same_within(keys: Ints, values: Ints) -> bool:
    """Return whether all rows with the same key have the same value. Keys must be numbered from 0."""
    last = np.zeros(keys.max() + 1, dtype=values.dtype)
    last[keys] = values
    return bool((last[keys] == values).all())


def _ambiguity_error(file: TableFile, what: str, mapping: Mapping[str, str]) -> UserError:
    pairs = ", ".join(f"{ours}: {listed([theirs])}" for ours, theirs in mapping.items())
    return UserError(
        f"{file.path}, {file.unit} {file.header_line}: {what}",
        fix=("say which is meant by setting ", MAPPING_HINT, f" to {{{pairs}}}"),
    )


def as_turns(file: TableFile, table: Table, mapping: Mapping[str, str]) -> tuple[Table, list[Finding]]:
    """Convert a table with one row per rollout to single-turn trajectories, and return the table and notes.

    Raises:
        UserError: If an id is blank, or repeated ids suggest that the rows are turns.
    """
    if task := table.first_of(*TASK_COLUMNS):
        table.codes(task, required=True)  # Blanks from merged spreadsheet cells would split groups.
    rows = np.arange(table.num_rows)
    added = {"turn": np.zeros_like(rows), "trajectory_id": rows}
    if table.has("trajectory_id"):
        names, ids = table.codes("trajectory_id", required=True)
        if len(names) == table.num_rows:
            del added["trajectory_id"]
        else:
            _reject_if_turns(file, table, ids, mapping)
    if not table.first_of("payload_tokens", "payload_chars"):
        added["payload_tokens"] = np.zeros_like(rows)
    notes: list[Finding] = []
    if (own_ids := _ids_by_step(table)) is not None:
        added["prompt_id"] = own_ids
        notes.append(
            Finding.detail(
                "ids_by_step", "a prompt's id has another length in another step, so ids do not link steps"
            )
        )
    table = table.with_columns(**added)
    if not table.first_of("tool_name", "tool_class", "tool"):
        table = table.with_columns(tool_name=[""] * table.num_rows)
    return table, notes


def _pairs(first: Ints, second: Ints) -> Ints:
    """Encode each row's (`first`, `second`) pair of integer codes as a single integer code."""
    return np.unique(first * (second.max() + 1) + second, return_inverse=True)[1]


def _prompts(table: Table, task: str) -> Ints:
    """Return an integer code for each row's prompt, identified by its data source and id."""
    ids, source = table.codes(task)[1], table.first_of(*SOURCE_COLUMNS)
    return ids if source is None else _pairs(ids, table.codes(source)[1])


def _reject_if_turns(file: TableFile, table: Table, ids: Ints, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if repeated trajectory ids suggest that the rows are turns rather than rollouts.

    An id may just number each prompt's samples. Repeats are therefore allowed if rows with the same prompt
    and id have equal prompt lengths.
    """
    if task := table.first_of(*TASK_COLUMNS):
        ids = _pairs(ids, _prompts(table, task))
    if task and _is_same_within(ids, table.ints("prompt_tokens")):
        return
    what = f"column {table.labels['trajectory_id']} repeats an id, so the rows may be turns"
    spare = file.read(limit=table.num_rows)
    for name in spare.columns:
        with suppress(UserError):
            turn = spare.ints(name)
            is_counter = turn.min() <= 1 and (turn - turn.min() < np.bincount(ids)[ids]).all()
            if is_counter and _pairs(ids, turn).max() + 1 == len(ids):
                break
    else:
        raise UserError(
            f"{table.header_place}: {what}", fix="add the column turn, or give each rollout an id of its own"
        )
    raise _ambiguity_error(file, f"{what}, numbered by {name}", {**mapping, "turn": name})


def _ids_by_step(table: Table) -> Ints | None:
    """Return globally unique prompt ids if the table restarts its ids in each train step, or else None."""
    task = table.first_of(*TASK_COLUMNS)
    if task is None or not table.has("step"):
        return None
    prompts, lengths = _prompts(table, task), table.ints("prompt_tokens")
    groups = _pairs(prompts, table.codes("step")[1])
    return groups if _is_same_within(groups, lengths) and not _is_same_within(prompts, lengths) else None


def refuse_turn_rows(file: TableFile, table: Table, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if a table's rows may be agent turns rather than whole rollouts.

    The signs are a column that numbers turns, or growing prompts among rows with the same id. The error
    explains how to select either interpretation.
    """
    task = table.first_of(*TASK_COLUMNS)
    names = [*table.unused, *(table.labels[name] for name in (task, "step") if name and name in table.labels)]
    if not table.unused and not (task and table.has("step")):
        return
    head = file.read({name: name for name in names}, limit=min(_NUM_ROWS, table.num_rows))
    table = table.take(np.arange(head.num_rows))
    try:
        prompts = table.ints("prompt_tokens")
    except UserError:
        return  # The invalid cell is reported when the turns are read.
    tasks = table.codes(task)[1] if task else np.zeros_like(prompts)
    counters = {name: values for name in head.columns if (values := _counter(head, name)) is not None}
    named = next((name for name in counters if _TURN.fullmatch(folded(name))), None)
    episodes = [name for name in head.columns if _EPISODE.fullmatch(folded(name))]
    for name in dict.fromkeys([*episodes, *table.unused, *head.columns]):
        ids = tasks * head.num_rows + head.codes(name)[1] if head.has(name) else tasks
        for counter, turns in counters.items():
            # Growth by prompt id and step alone just means that the job's prompts get longer.
            is_read = not (find_name(name, table.unused) or find_name(counter, table.unused))
            if counter != name and not is_read and _prompts_grow(ids, turns, prompts):
                raise _ambiguous_rows_error(file, mapping, name, counter)
        if name in episodes and not named and _prompts_grow(ids, np.arange(len(ids)), prompts):
            raise _ambiguous_rows_error(file, mapping, name, None)
    if named:
        raise _ambiguous_rows_error(file, mapping, episodes[0] if episodes else "COLUMN", named)


def _counter(table: Table, name: str) -> Ints | None:
    """Return a column's values if they count from 0 or 1 without gaps, or else None."""
    with suppress(UserError):
        values = table.ints(name)
        if values.min() <= 1 and 1 < len(np.unique(values)) == np.ptp(values) + 1:
            return values
    return None


def _prompts_grow(ids: Ints, turns: Ints, prompts: Ints) -> bool:
    """Return whether rows with the same id have distinct turn numbers and nearly always growing prompts."""
    order = np.lexsort((turns, ids))
    is_same = np.diff(ids[order]) == 0
    if is_same.sum() < max(_MIN_PAIRS, len(ids) / 10) or (np.diff(turns[order])[is_same] == 0).any():
        return False
    # With only one id, the table is merely sorted by length.
    return not is_same.all() and bool(np.mean(np.diff(prompts[order])[is_same] > 0) > 0.95)


def _ambiguous_rows_error(
    file: TableFile, mapping: Mapping[str, str], ids: str, counter: str | None
) -> UserError:
    what = f"each row may be a whole rollout, or a turn of the one that {ids} names"
    if counter is None:
        return UserError(
            f"{file.path}, {file.unit} {file.header_line}: {what}",
            fix=(
                f"for rollouts remove {ids}; for turns add a column turn, and set ",
                MAPPING_HINT,
                f" to {{trajectory_id: {ids}}}",
            ),
        )
    wanted = {**mapping, "trajectory_id": ids, "turn": counter}
    pairs = ", ".join(f"{ours}: {listed([theirs])}" for ours, theirs in wanted.items())
    return UserError(
        f"{file.path}, {file.unit} {file.header_line}: {what}, numbered by {counter}",
        fix=(f"for rollouts remove {counter}; for turns set ", MAPPING_HINT, f" to {{{pairs}}}"),
    )
