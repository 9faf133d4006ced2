"""Checks that a job may start or resume in a folder."""

from pathlib import Path

from executor.runtime._changes import changed_since_finished, check_resume
from executor.runtime.store.run_folder import RunFinished, RunFolder, run_finished
from executor.startup.plan import RunPlan


def check_folder(plan: RunPlan, root: Path, *, fresh: bool) -> None:
    """Raise UserError unless the run can start in `root`. Of a finished run, say whether it was this very job."""
    resolved = plan.resolved
    try:
        RunFolder.check(root, resolved.tree(), resolved.policy_hashes(), fresh=fresh)
    except RunFinished as error:
        if other := changed_since_finished(plan, root):
            raise run_finished(root, error.fix, other) from None
        raise
    if not fresh:
        check_resume(plan, root)
