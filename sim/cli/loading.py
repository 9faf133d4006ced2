"""Loading of a job config from command-line arguments and the environment."""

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
    """Return the config with environment variables and `--set` applied, and notes for the user.

    Args:
        priced_only: Whether to skip the executor's environment variables that the simulator does not model.
            This is needed to resume a sweep from an earlier release, which did not read them.

    Raises:
        UserError: If the file or an override is invalid.
    """
    document = load_document(args.experiment)
    if "fleet" in document.tree:
        raise UserError(f"{args.experiment}: is a fleet file; simulate it with `python -m sim fleet`")
    mixed = ["cost.rollout.allow_mixed=true"] if getattr(args, "allow_mixed", False) else []
    notes = apply_settings(document, [*args.sets, *mixed], "sim", priced_only=priced_only)
    if compiled.notice() and sys.stderr.isatty():  # Only for interactive use, when someone is waiting.
        notes.insert(0, f"note: {compiled.notice()}")
    return document, notes


def load_job(args: argparse.Namespace, on_notes: Callable[[Iterable[str]], None] = say) -> Job:
    """Load and validate the job config, passing its notes and warnings to `on_notes`.

    Raises:
        UserError: If the config is invalid.
    """
    document, notes = gather(args)
    job = job_of(document, {"sim": SimConfig})
    on_notes([*notes, *job.notes])
    return job


def load(args: argparse.Namespace) -> Document:
    """Return the experiment config with its unset values filled in and its `sweep:` block kept.

    Libra itself uses `load_job` instead. May raise UserError.
    """
    return load_both(args)[1]


def load_both(args: argparse.Namespace, *, finds_split: bool = False) -> tuple[Document, Document]:
    """Load the experiment config, fill in its unset values, and return two equal, independent copies.

    Args:
        finds_split: Whether the `search` or `plan` command will choose the number of training GPUs.
    """
    document, notes = gather(args)
    say([*notes, *complete(document, frees_trainer=finds_split)])
    return document.copy(), document
