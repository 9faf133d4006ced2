"""From the command line's arguments and the environment to the job of an experiment."""

import argparse
import sys
from collections.abc import Callable, Iterable

from libra.config._completion.job import Job, complete, job_of
from libra.config._sources.arguments import say
from libra.config._sources.env import apply_settings
from libra.config.document import Document, load_document
from libra.core.errors import UserError
from libra.system import compiled
from sim.model.config import SimConfig


def gather(args: argparse.Namespace, *, priced_only: bool = False) -> tuple[Document, list[str]]:
    """Return the experiment with variables and overrides, and notes on them. Raises UserError.

    priced_only: see `apply_settings`.
    """
    document = load_document(args.experiment)
    if "fleet" in document.tree:
        raise UserError(f"{args.experiment}: is a fleet file; simulate it with `python -m sim fleet`")
    mixed = ["cost.rollout.allow_mixed=true"] if getattr(args, "allow_mixed", False) else []
    notes = apply_settings(document, [*args.sets, *mixed], "sim", priced_only=priced_only)
    if compiled.notice() and sys.stderr.isatty():  # a person waits
        notes.insert(0, f"note: {compiled.notice()}")
    return document, notes


def load_job(args: argparse.Namespace, on_notes: Callable[[Iterable[str]], None] = say) -> Job:
    """Return the job, and pass its notes and warnings to `on_notes`. Raises UserError."""
    document, notes = gather(args)
    job = job_of(document, {"sim": SimConfig})
    on_notes([*notes, *job.notes])
    return job


def load(args: argparse.Namespace) -> Document:
    """The complete experiment with its `sweep:` block. Libra itself uses `load_job`. Raises UserError."""
    return load_both(args)[1]


def load_both(args: argparse.Namespace, *, finds_split: bool = False) -> tuple[Document, Document]:
    """Two copies of that experiment. finds_split: a search or a plan sizes its trainer."""
    document, notes = gather(args)
    say([*notes, *complete(document, frees_trainer=finds_split)])
    return document.copy(), document
