"""Validation and opening of the run folder in which a job starts or resumes."""

import json
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from executor.runtime.changes import changed_since_finished, check_resume
from executor.runtime.fresh import check_fresh
from executor.startup.plan import RunPlan
from executor.storage.run_folder import (
    RunFolder,
    read_run_file,
    run_finished,
    stored_config,
    with_new_defaults,
)
from libra.config.reading.tree import dotted, leaves
from libra.core.errors import RunFinished
from libra.core.presenting import labelled
from libra.job.choices import is_chosen, recorded_choices
from libra.job.resolved import Resolved
from libra.job.runnable.rules import require_new_run
from libra.migrations.run_folder import unchecked_code_note

_DERIVED: Final = ("cost.", "workload.simulated", "workload.limits", "workload.slots", "workload.evaluation")
"""Prefixes of the config keys that Libra derives. Their changes are reported only if the user set them."""
_MAX_CHANGES_SHOWN: Final = 12


def check_folder(plan: RunPlan, root: Path, *, fresh: bool) -> None:
    """Raise UserError unless the run can start or resume in `root`.

    If `root` contains a finished run, the error says whether this job differs from it.
    """
    resolved = plan.resolved
    if fresh or stored_config(root) is None:
        require_new_run(resolved)
    own_roles = [role for role, chosen in resolved.policies.items() if chosen.entry.is_own]
    if not fresh and (note := unchecked_code_note(read_run_file(root) or {}, own_roles)):
        sys.stderr.write(f"{labelled(note)}\n")
    try:
        RunFolder.check(root, resolved.tree(), fresh=fresh)
    except RunFinished as error:
        if other := changed_since_finished(plan, root):
            raise run_finished(root, error.fix, other) from None
        raise
    if fresh:
        check_fresh([plan], [root])
    else:
        check_resume(plan, root)


def open_folder(resolved: Resolved, root: Path, say: Callable[[str], None], *, fresh: bool) -> RunFolder:
    """Open the run's folder and store the job's config there. On resume, print the config keys that changed.

    Raises:
        UserError: If the folder is in use, or holds another run.
    """
    stored = None if fresh else stored_config(root)
    choices = recorded_choices(resolved.document)
    folder = RunFolder.open(
        root,
        resolved.tree(),
        resolved.policy_hashes(),
        fresh=fresh,
        choices=choices,
        edited=resolved.edited_policies,
    )
    if stored is not None and (changes := _changes(stored, resolved)):
        more = len(changes) - _MAX_CHANGES_SHOWN
        shown = [*changes[:_MAX_CHANGES_SHOWN], *([f"and {more} more"] if more > 0 else [])]
        say(f"note: the run resumes with other settings: {'; '.join(shown)}")
    return folder


def _is_derived(key: str) -> bool:
    return re.sub(r"^workload\.sources\.[^.]+\.", "", key).startswith(_DERIVED)


def _changes(stored: Mapping[str, Any], resolved: Resolved) -> list[str]:
    """Describe each config value that differs from the stored config, listing user-set keys first."""

    def values(config: Mapping[str, Any]) -> dict[str, Any]:
        return {dotted(path): value for path, value in leaves(config)}

    now = values(resolved.tree())
    before = now if values(stored) == now else values(with_new_defaults(stored))
    changed = [key for key, value in now.items() if before.get(key) != value]
    own = [key for key in changed if not is_chosen(resolved.document, key)]
    followed = [key for key in changed if key not in own and key in before and not _is_derived(key)]
    return [
        f"{key} from {json.dumps(before.get(key))} to {json.dumps(now[key])}" for key in (*own, *followed)
    ]
