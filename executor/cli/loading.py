"""From the command line's arguments and the environment to a validated experiment."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from executor.config import resolve_for_executor
from executor.runtime._roots import default_root
from executor.runtime.store.run_folder import stored_config
from libra.config._launchers import abilities_of
from libra.config._models.hub_config import locate_model
from libra.config._shipped import manual_page
from libra.config._sources.env import configure
from libra.config._sources.env_table import TASKS, VARIABLES
from libra.config._sources.examples import find_experiment
from libra.config.cells import select_cell
from libra.config.document import Document, load_document
from libra.config.job._cell_files import find_cell_file
from libra.config.job._smallest_job import complete_job, name_after_file
from libra.config.job.priced_model import require_trained_model
from libra.config.policies._earlier_rules import KEPT_RULES, keep_earlier_rules
from libra.config.resolve import Resolved
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.cost.model_config import is_hub_id

_ENDPOINTS: Final = "executor.engines.endpoints"
_DATA: Final = f"{TASKS}.data_path"
_PRICED: Final = "model_arch_config"
_TRAINED: Final = "executor.model_path"
_ROUTER: Final = "heterogeneous_rollout.scheduling.scheduler_type"
_SIZED: Final = ("trainer", "heterogeneous_rollout", "cost.rollout")
"""Where a job is refused for the shape of its model."""
_DEFAULT_MODEL: Final = str(ExperimentConfig.__dataclass_fields__[_PRICED].default)


def load(args: argparse.Namespace) -> Resolved:
    """The experiment, or one cell of its sweep, with variables and overrides, of which stderr hears.

    Raises UserError.
    """
    if file := find_cell_file(args.experiment, getattr(args, "cell", None)):
        args.experiment, args.cell = file, None
    args.experiment = find_experiment(args.experiment)  # a batch script names the file
    document = load_document(args.experiment)
    if (cell := getattr(args, "cell", None)) is not None:
        select_cell(document, cell)
    launcher = [f"executor.launcher={args.launcher}"] if args.launcher else []
    # A launcher that starts engines has no use for those that a file or variable names for `static`.
    own_engines = [f"{_ENDPOINTS}=[]"] if launcher and abilities_of(args.launcher).starts_engines else []
    notes = configure(document, [*own_engines, *args.sets, *launcher], "executor")
    if "fleet" in document.tree:  # from a --set, such as that of examples/run_dual.py
        raise UserError(
            f"{args.experiment}: is not a fleet file; run it alone with `python -m executor run`, or name it as "
            f"fleet.dual.experiment in a fleet file ({manual_page('how-to/fleets')})"
        )
    if own_engines and not value_at(document, _ENDPOINTS):
        document.replace(_ENDPOINTS, [], origin_at(document, "executor.launcher"))
    if cell is None and (axes := document.section(("sweep", "axes")).tree):
        notes.append(
            f"warning: {args.experiment}: the sweep over {', '.join(axes)} is ignored, and its base setup is used; "
            "choose a cell with --cell, or add --set sweep=null"
        )
    document.tree.pop("sweep", None)
    name_after_file(document)
    notes += _complete(document, args)
    if value_at(document, _ROUTER) == "cmlfq" and (stored := _resumed(document, args)):
        notes += [f"note: {KEPT_RULES}"] * keep_earlier_rules(document, stored)
    try:
        resolved = resolve_for_executor(document)
    except UserError as error:
        if error.key.startswith(_SIZED):  # The default model is priced if the trained one cannot be read.
            require_trained_model(document)
        raise
    for line in (*notes, *_without_data(document)):
        print(line, file=sys.stderr)
    return resolved


def _resumed(document: Document, args: argparse.Namespace) -> dict[str, Any] | None:
    """Return the stored configuration of the run that the command resumes, if any."""
    root = getattr(args, "out", None) or default_root(str(document.tree.get("name")))
    return None if getattr(args, "fresh", False) else stored_config(root)


def _complete(document: Document, args: argparse.Namespace) -> list[str]:
    """Fill in the priced model and the replicas where the job leaves them open. Returns notes."""
    is_unpriced = value_at(document, _PRICED) is None
    if not (is_unpriced or value_at(document, "heterogeneous_rollout.instances") is None):
        return []
    stored = _resumed(document, args)
    if is_unpriced and stored and stored.get(_PRICED) == _DEFAULT_MODEL:  # Earlier versions priced that one.
        document.replace(_PRICED, _DEFAULT_MODEL, "default")
    elif is_unpriced:
        _price_trained_model(document)
    return complete_job(document, stored)[:1]  # The other notes are about simulations.


def _price_trained_model(document: Document) -> None:
    """Take an approximate shape if its family is not listed. The plan reports a model that cannot be read."""
    try:
        require_trained_model(document)
    except UserError:
        name, folder = value_at(document, _TRAINED), document.folder_of(("executor", "model_path"))
        base = name if is_hub_id(name, folder) else str((folder / name).resolve())
        with suppress(UserError):
            find_model(located := locate_model({"base": base, "approximate": True}, folder))
            document.replace(_PRICED, located, origin_at(document, _TRAINED))


def _without_data(document: Document) -> Iterator[str]:
    """Nobody should find out after a day on a cluster that the tasks were toys."""
    kind = value_at(document, f"{TASKS}.kind")
    for row in VARIABLES.values():
        if (row.workload, row.keys) == (kind, _DATA) and not value_at(document, _DATA):
            yield f"WARNING: no data set: {kind} runs on GENERATED TOY TASKS; export {row.name} to train on real ones"


def show_config(resolved: Resolved) -> int:
    """Print every value and where it came from."""
    print(resolved.shown())
    return 0
