"""Turns any experiment into one complete, typed job. Every command and Python call of both packages comes here.

A front end only gathers what the user gave into a document: a file or a mapping, variables, assignments, policies
and the point of a sweep. Nothing is filled in before that is done, so the way in which a value was given never
changes the job. No step changes a value that the user gave.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from libra.config._completion.context import short_context_warnings
from libra.config._completion.forms import fill_defaults, form_of
from libra.config._completion.model import fill_name, fill_priced_model
from libra.config._completion.placement import fill_placement, placement_note
from libra.config._completion.real_job import INSTANCES, fill_episode_lengths
from libra.config._completion.recorded_job import fill_from_record, sample_long_record
from libra.config._completion.resuming import Resume
from libra.config._completion.table import fill_tokenizer
from libra.config._reading.short_keys import expand_short_keys
from libra.config._runnable.task_keys import check_task_keys
from libra.config.document import Document
from libra.config.job._aliases import rename_aliases
from libra.config.job._asynchrony import read_age_limit
from libra.config.job._max_count import expand_max_counts
from libra.config.job._origins import two_files_warnings
from libra.config.job.priced_model import require_trained_model
from libra.config.resolve import Resolved, resolve
from libra.config.unchecked import value_at
from libra.core.errors import UserError

_SIZED: Final = ("trainer", "heterogeneous_rollout", "cost.rollout")
"""Where a job is refused for the shape of its model."""


@dataclass(frozen=True, slots=True)
class Job:
    """An experiment with every value. notes: lines for the user, on what was chosen and assumed.

    document: the complete experiment in the user's own spelling, from which variants and files are made.
    """

    resolved: Resolved
    document: Document
    notes: tuple[str, ...]


def job_of(
    given: Document,
    blocks: Mapping[str, type[Any]],
    *,
    frees_trainer: bool = False,
    has_lengths: bool = False,
    stored: Mapping[str, Any] | None = None,
) -> Job:
    """Complete and validate an experiment, which stays as it is. Its `sweep:` block is left out. Raises UserError.

    blocks: the private blocks that the calling program stores. See `complete` for the others.
    """
    document = given.copy()
    document.tree.pop("sweep", None)
    runs = "executor" in blocks
    notes = complete(document, runs=runs, frees_trainer=frees_trainer, has_lengths=has_lengths, stored=stored)
    try:
        return Job(resolve(document, blocks), document, tuple(notes))
    except UserError as error:
        if runs and error.key.startswith(
            _SIZED
        ):  # The default model is priced if the trained one cannot be read.
            require_trained_model(document)
        raise


def complete(
    document: Document,
    *,
    runs: bool = False,
    frees_trainer: bool = False,
    has_lengths: bool = False,
    stored: Mapping[str, Any] | None = None,
    choose_lengths: Callable[[Document], list[str]] = fill_episode_lengths,
) -> list[str]:
    """Fill in the document in place, and return notes. A complete one stays as it is. Raises UserError.

    runs: the executor reads it, and so needs no lengths to simulate.
    frees_trainer: a search or a plan is to size the trainer. Otherwise replicas without `train_gpus` or
    `colocate` only roll out.
    has_lengths: the caller brings lengths of its own, so no preset needs to stand in for real episodes.
    stored: the configuration of the run that it resumes, whose choices stay.
    choose_lengths: fills in `workload.simulated`. Sweeps that an earlier release began have another rule.
    """
    if document.stored:
        return []
    expand_short_keys(document)
    rename_aliases(document)
    expand_max_counts(document)
    read_age_limit(document)
    fill_from_record(document)
    sample_long_record(document)
    fill_name(document)
    warnings = [] if runs else check_task_keys(document)  # The executor asks the tasks themselves.
    warnings += [*two_files_warnings(document), *fill_priced_model(document, stored, runs=runs)]
    # A run that trains keeps a trainer, even if the job now names only its replicas.
    frees_trainer = frees_trainer or bool(stored and stored.get("train_gpus"))
    is_placed = _is_placed(document, frees_trainer)
    form = form_of(document, is_placed=is_placed)
    notes = [] if runs else fill_tokenizer(document)
    resume = None if stored is None else Resume(document, stored, is_placed=is_placed)
    notes += resume.keep_job() if resume else []
    notes += fill_defaults(document, form, is_placed=is_placed)
    plays_lengths = not (runs or has_lengths) or value_at(document, "executor.playback") is True
    plans_replicas = not is_placed and value_at(document, INSTANCES) is None
    assumed = choose_lengths(document) if plays_lengths or plans_replicas else []
    notes += resume.keep_placement() if resume else []
    if not _is_placed(document, frees_trainer):
        fill_placement(document)
    if not is_placed:
        notes.append(placement_note(document))
    return [*notes, *(assumed if plays_lengths else []), *warnings, *short_context_warnings(document)]


def _is_placed(document: Document, frees_trainer: bool) -> bool:
    """Return whether nothing of the placement is left to Libra. Validation reports one that is malformed."""
    train_gpus = value_at(document, "train_gpus")
    if "workload" not in document.tree or train_gpus == 0:
        return True
    wants_trainer = frees_trainer or value_at(document, "colocate") is True
    return value_at(document, INSTANCES) is not None and (train_gpus is not None or not wants_trainer)
