"""Restoration of the scheduling policies' state when a run resumes."""

from collections.abc import Callable
from pathlib import Path

from libra.controller import Controller
from libra.job.resolved import Resolved
from libra.policies.base import STATE_FILE, has_state_dict, load_states, save_states


def restore_policies(
    resolved: Resolved, controller: Controller, checkpoint: Path | None, say: Callable[[str], None]
) -> bytes:
    """Load the policies' state from a checkpoint, and return its bytes for the run record.

    Warn about policies that resume without state. Raises PolicyError or UserError on failure.
    """
    policies = resolved.policies_of(controller)
    save_states(policies)  # Fail now, not at the first checkpoint, if a state cannot be saved.
    if checkpoint is None:
        return b""
    path = checkpoint / STATE_FILE
    content = path.read_bytes() if path.exists() else b""
    restored = load_states(policies, content, path)
    for role, chosen in resolved.policies.items():
        afresh = f"warning: the {role} policy {chosen.entry.policy.__name__} resumes without its state"
        if role in restored:
            continue
        if has_state_dict(policies[role]):
            say(f"{afresh}, because {checkpoint} has none for it")
        elif chosen.entry.is_own:
            say(f"{afresh}; give it state_dict and load_state_dict, and return {{}} if it has no state")
        elif (
            role == "planning"
        ):  # The other built-in policies learn from the trajectory history, which is kept.
            say(f"{afresh}, and learns lengths and step times again")
    return content
