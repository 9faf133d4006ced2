"""What a search says beforehand about the drafts and the FP8 that it will try."""

from libra.config._findings.fast_rollouts import draft_warnings, fp8_warnings, rollout_warnings
from libra.config.resolve import Resolved
from libra.cost.serving._trained_draft import require_head
from sim.search.setups import SPECULATION, kept_settings


def rollout_notes(given: Resolved, *, may_speculate: bool = True) -> list[str]:
    """Return what its results rest on, and what the executor would refuse of them. Raises UserError."""
    speculation = given.experiment.heterogeneous_rollout.engine.speculation
    if speculation.enabled or not may_speculate or SPECULATION.name in kept_settings(given, ()):
        return rollout_warnings(given)
    require_head(given.experiment.model, speculation.method)
    return [speculation.caveat(), *draft_warnings(given), *fp8_warnings(given)]
