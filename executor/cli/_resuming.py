"""Checks that a job may start or resume in a folder."""

import json
from pathlib import Path

from executor.runtime._changes import changed_since_finished, check_resume
from executor.runtime.store.run_folder import RUN_FILE, RunFinished, RunFolder, run_finished
from executor.runtime.world.source import fingerprint
from executor.startup.plan import RunPlan
from executor.tasks._rewards.weighted_rewards import rewards_of


def check_folder(plan: RunPlan, root: Path, *, fresh: bool) -> None:
    """Raise UserError unless the run can start in `root`. Of a finished run, say whether it was this very job."""
    resolved, rewards = plan.resolved, rewards_of(plan.environment)
    try:
        RunFolder.check(root, resolved.tree(), resolved.policy_hashes(), fresh=fresh)
    except RunFinished as error:
        tasks, digests = fingerprint(plan.environment.tasks), rewards.digests if rewards else {}
        other = RunFolder._changed_since_finished(root, resolved.experiment.total_steps, tasks, digests)
        if other := other or _edited_policy(plan, root) or changed_since_finished(plan, root):
            raise run_finished(root, error.fix, other) from None
        raise
    if not fresh:
        check_resume(plan, root)


def _edited_policy(plan: RunPlan, root: Path) -> str:
    recorded = json.loads((root / RUN_FILE).read_bytes()).get("policies", {})
    own = [role for role, chosen in plan.resolved.policies.items() if chosen.entry.is_own]
    edited = plan.resolved.changed_policies({role: recorded[role] for role in own if role in recorded})
    return f"another version of the {edited[0]} policy" if edited else ""
