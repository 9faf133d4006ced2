"""The defaults that depend on a job's form: whether it plays a table, and whether it names its replicas.

Released versions gave each form these defaults, so they must stay. `DEFAULTS` lists all of them. Every other value,
including the simulated workload, is filled in by the same rules for every form.
"""

from contextlib import suppress
from enum import Enum, auto
from math import ceil
from typing import Final, NamedTuple

from libra.config._completion.context import longer_contexts, one_turn_context
from libra.config._completion.placement import fill_placement
from libra.config._completion.real_job import (
    CONTEXT,
    IN_FLIGHT,
    STALENESS,
    fill_concurrency,
    fill_hardware,
    is_smallest_job,
    lowest_staleness,
    size_of,
)
from libra.config._completion.table import fill_from_table, has_table
from libra.config.document import Document
from libra.config.job._origins import PLANNED, fill, is_chosen
from libra.config.job.priced_model import require_trained_model
from libra.config.resolve import Resolved
from libra.config.unchecked import value_at
from libra.core.errors import UserError


class Form(Enum):
    """What a job states about its workload and its layout."""

    TABLE = auto()
    """A job that trains on a table of rollouts or on a record."""
    REAL = auto()
    """A job that trains a model on a real task, and names no replicas."""
    REAL_DISAGGREGATED = auto()
    """The same with `colocate: false`."""
    OTHER = auto()
    """Any other job, such as a preset or a real job that names its replicas."""


class Defaults(NamedTuple):
    """The defaults of a form. If a field is false, its keys have the schema's defaults.

    Attributes:
        on_policy: The staleness bound is the lowest that `max_batches_ahead` and `sync_interval` permit.
        full_concurrency: All trajectories that the staleness bound permits may be in flight.
        table_sizes: The group size, batch size, steps and context are those of the table.
        task_context: The context is what the task's turns need.
        local_gpus: The hardware is this machine's.
        colocated: The trainer shares the replicas' GPUs, unless `sync_interval` rules that out.
    """

    on_policy: bool = False
    full_concurrency: bool = False
    table_sizes: bool = False
    task_context: bool = False
    local_gpus: bool = False
    colocated: bool = False


DEFAULTS: Final = {
    Form.TABLE: Defaults(on_policy=True, full_concurrency=True, table_sizes=True),
    Form.REAL: Defaults(
        on_policy=True, full_concurrency=True, task_context=True, local_gpus=True, colocated=True
    ),
    Form.REAL_DISAGGREGATED: Defaults(full_concurrency=True, task_context=True, local_gpus=True),
    Form.OTHER: Defaults(),
}


def form_of(document: Document, *, is_placed: bool) -> Form:
    """Return the form of an experiment whose layout Libra has not filled in yet.

    Args:
        is_placed: The experiment leaves nothing of its placement to Libra.

    Raises:
        UserError: If a real job lacks a key that Libra cannot choose.
    """
    if is_smallest_job(document):
        return Form.REAL_DISAGGREGATED if value_at(document, "colocate") is False else Form.REAL
    has_trainer = value_at(document, "train_gpus") or not is_placed
    return Form.TABLE if has_table(document) and has_trainer else Form.OTHER


def fill_defaults(document: Document, form: Form, *, is_placed: bool) -> list[str]:
    """Fill in the form's defaults in place, and return notes on them.

    Raises:
        UserError: If the table or the trained model cannot be read.
    """
    defaults = DEFAULTS[form]
    notes = fill_from_table(document, is_placed=is_placed) if defaults.table_sizes else []
    if notes is None:  # A record of requests that arrive at their own times has no sizes.
        return []
    if defaults.local_gpus:
        fill_hardware(document)
    if defaults.on_policy:
        fill(document, {STALENESS: lowest_staleness(document)})
    # A table job that limits its own concurrency keeps the router's default queue.
    if defaults.full_concurrency and not (defaults.table_sizes and value_at(document, IN_FLIGHT) is not None):
        fill_concurrency(document)
    if defaults.colocated and size_of(document, "sync_interval") == 1:
        fill(document, {"colocate": True}, PLANNED)
    if defaults.task_context:
        require_trained_model(document)
        if value_at(document, CONTEXT) is None:
            fill(document, {CONTEXT: _task_context(document)})
    return notes


def _task_context(document: Document) -> int:
    """Return the longest context that the task can use and with which the job still fits into memory."""
    for context in longer_contexts(document):
        trial = document.copy()
        fill(trial, {CONTEXT: context})
        with suppress(UserError):
            fill_placement(trial)
            return context
    return one_turn_context(document)


def staleness_warnings(resolved: Resolved) -> list[str]:
    """Warn if a default staleness bound permits older samples than the job's `max_batches_ahead` needs."""
    experiment = resolved.experiment
    bound, asked = experiment.max_head_offpolicyness, ceil(experiment.max_batches_ahead or 0)
    if bound <= asked or not is_chosen(resolved.document, STALENESS):
        return []
    least = max(asked, experiment.sync_interval - 1)
    return [
        f"{STALENESS} is {bound} by default, so training is off-policy, on samples of up to {bound} versions "
        f"before; set it to {bound} to keep that, or to {least}{' for on-policy training' * (not least)}"
    ]
