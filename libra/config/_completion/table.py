"""Completes a job whose workload is a table of rollouts or a record, with the sizes of the job that made it."""

from math import inf
from typing import Any, Final

from libra.config._completion.real_job import CONTEXT, STALENESS, size_of
from libra.config._completion.recorded_sizes import RecordedSizes, record_sizes, table_sizes
from libra.config._workload_facts import DEFAULT_CONTEXT
from libra.config.document import Document
from libra.config.job._asynchrony import given_batches_ahead, least_age_limit
from libra.config.job._origins import FROM_TABLE, fill, given_size
from libra.config.unchecked import value_at
from libra.config.validate import validate
from libra.workloads._shaping.overview import overview
from libra.workloads.formats.detect import OWN_FORMAT
from libra.workloads.parquet import RunWorkload
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload

TABLE_KEYS: Final = ("n_samples", "batch_size", "total_steps", STALENESS, CONTEXT)
"""What a table gives a job that trains."""
_CONTEXT_UNIT: Final = 1024
_TRIAL_TURNS: Final = 2_000
"""The turns of a short simulation, which keep a search within about a minute."""
_MOST_TRIAL_STEPS: Final = 6


def has_table(document: Document) -> bool:
    """Return whether the workload is a table of rollouts or a record."""
    return value_at(document, "workload.kind") in ("turns", "run")


def fill_from_table(document: Document, staleness: int, *, is_placed: bool) -> list[str] | None:
    """Fill in the sizes that a job with a trainer leaves open.

    Args:
        staleness: The job's staleness bound, on which the batch size of a table without steps depends.
        is_placed: The experiment names its trainer and replicas.

    Returns:
        Notes on what was chosen, or None for a record that has no sizes.

    Raises:
        UserError: If the table cannot be read.
    """
    if all(value_at(document, key) is not None for key in TABLE_KEYS):  # A large table is slow to read.
        return []
    sizes, described = read_sizes(document)
    if sizes is None:
        return None
    settings = table_settings(document, sizes, staleness)
    # The context decides the trainer's layout, so a job that was sized by hand keeps a default that suffices.
    if is_placed and value_at(document, "batch_size") is not None and settings[CONTEXT] <= DEFAULT_CONTEXT:
        del settings[CONTEXT]
    chosen = fill(document, settings, FROM_TABLE)
    notes = [*described, *chosen_note(chosen)] if chosen else []
    if chosen.get("total_steps", inf) < fewest_steps(_whole_batches_ahead(document, staleness)):
        notes.append(
            "note: the table has fewer steps than two cycles of the staleness bound, so results show mostly the "
            "start of the job; give more steps, or set workload.num_epochs"
        )
    return notes


def read_sizes(document: Document) -> tuple[RecordedSizes | None, list[str]]:
    """Return the workload's sizes if it has any, and notes that describe it. Raises UserError."""
    workload, folder = document.tree["workload"], document.folder_of(("workload", "path"))
    if workload["kind"] == "run":
        record = validate(RunWorkload, workload, document, ("workload",))
        return record_sizes(folder / record.path), []
    config = validate(TurnTableWorkload, workload, document, ("workload",))
    source = TurnTableSource(config, seed=0, n_samples=1, base_dir=folder)
    # A run describes a table of any other format itself.
    lines = overview([source.turn_data()]) if source.format == OWN_FORMAT else []
    return table_sizes(source, config), [f"note: workload: {line}" for line in lines]


def table_settings(document: Document, sizes: RecordedSizes, staleness: int) -> dict[str, Any]:
    """Return a value for each of `TABLE_KEYS`, which agrees with those that the experiment gives."""
    n_samples = given_size(document, "n_samples") or sizes.usual_group
    num_groups = sizes.num_groups(n_samples) * (given_size(document, "workload.num_epochs") or 1)
    ahead = _whole_batches_ahead(document, staleness)
    groups = sizes.step // n_samples or unrecorded_batch(sizes, n_samples, num_groups, ahead)
    batch_size = given_size(document, "batch_size") or groups * n_samples
    longest = min(
        sizes.longest_tokens, given_size(document, "workload.max_context_tokens") or sizes.longest_tokens
    )
    return {
        "n_samples": n_samples,
        "batch_size": batch_size,
        "total_steps": max(1, min(size_of(document, "total_steps"), num_groups * n_samples // batch_size)),
        STALENESS: staleness,
        CONTEXT: (longest // _CONTEXT_UNIT + 1) * _CONTEXT_UNIT,
    }


def _whole_batches_ahead(document: Document, staleness: int) -> int:
    return staleness if given_batches_ahead(document) is None else least_age_limit(document)


def unrecorded_batch(sizes: RecordedSizes, n_samples: int, num_groups: int, staleness: int) -> int:
    """Return the groups of a batch for a table without steps: a power of two that leaves a short trial its steps."""
    available = min(num_groups, int(_TRIAL_TURNS / sizes.mean_turns) // n_samples)
    most = max(1, available // fewest_steps(staleness))
    return 1 << (most.bit_length() - 1)


def fewest_steps(staleness: int) -> int:
    """Return the steps of two cycles of the staleness bound, below which a run shows mostly its start."""
    return 2 * (staleness + 1)


def trial_steps(batch_size: int, staleness: int, mean_turns: float) -> int:
    """Return the steps of a short simulation, for a search or a benchmark on a table."""
    affordable = int(_TRIAL_TURNS / mean_turns) // batch_size
    return max(fewest_steps(staleness), min(_MOST_TRIAL_STEPS, affordable))


def chosen_note(chosen: dict[str, Any]) -> list[str]:
    """Return a note that lists these settings, unless there are none."""
    listed = ", ".join(f"{key}={value}" for key, value in chosen.items())
    return [f"note: chose {listed}; set any that differ in your job"] if chosen else []
