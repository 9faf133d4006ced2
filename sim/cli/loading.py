"""From the command line's arguments and the environment to the document of an experiment."""

import argparse
import sys

from libra.config._sources.env import configure
from libra.config.document import Document, load_document
from libra.core.errors import UserError
from libra.system import compiled
from sim.runner.inputs._completing import complete


def load(args: argparse.Namespace) -> Document:
    """The experiment with variables and overrides, of which stderr hears. Raises UserError."""
    return load_both(args)[1]


def load_both(args: argparse.Namespace, *, finds_split: bool = False) -> tuple[Document, Document]:
    """The experiment as it is given, and as it is simulated. See `load`. finds_split: it need not give one."""
    if compiled.notice() and sys.stderr.isatty():  # a person waits
        print(f"note: {compiled.notice()}", file=sys.stderr)
    document = load_document(args.experiment)
    if "fleet" in document.tree:
        raise UserError(f"{args.experiment}: is a fleet file; simulate it with `python -m sim fleet`")
    mixed = ["cost.rollout.allow_mixed=true"] if args.allow_mixed else []
    notes = configure(document, [*args.sets, *mixed], "sim")
    has_history, gpus = getattr(args, "history", None) is not None, getattr(args, "gpus", None) or 0
    given, more = complete(document, finds_split=finds_split, has_history=has_history, gpus=gpus)
    for line in (*notes, *more):
        print(line, file=sys.stderr)
    return given, document
