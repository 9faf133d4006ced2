"""Checks that `--fresh` deletes nothing that the new job reads."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from executor.startup.plan import RunPlan
from executor.startup.submission_copies import user_code_files
from executor.storage.run_folder import RUN_FILE, deleted_by_fresh
from libra.config.inputs import named_files, refuse_to_delete
from libra.usercode.submitted import settings_read


def check_fresh(plans: Sequence[RunPlan], roots: Iterable[Path]) -> None:
    """Raise UserError if clearing the run folders `roots` would delete an input of one of the plans."""
    inputs = {*filter(Path.exists, settings_read), *user_code_files(plans)}
    for plan in plans:
        inputs |= {plan.model_path, *named_files(plan.resolved.document)}
    inputs |= {each / RUN_FILE for each in inputs if (each / RUN_FILE).exists()}  # A whole run is read.
    refuse_to_delete((path for root in roots for path in deleted_by_fresh(root)), inputs)
