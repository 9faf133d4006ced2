"""Notes on speculative decoding and FP8, for the output of `libra search` and `libra advise`."""

from libra.cost.serving.speculation import require_head
from libra.job.findings.warnings import draft_warnings, fp8_warnings, rollout_warnings
from libra.job.resolved import Resolved
from sim.searches.setups import SPECULATION, kept_settings


def rollout_notes(given: Resolved, *, may_speculate: bool = True) -> list[str]:
    """Return caveats about the search's simulation of speculative decoding and FP8.

    They state the assumptions, and the settings that a real run would reject.

    Raises:
        UserError: If the search would try MTP on a model without an MTP head.
    """
    speculation = given.experiment.heterogeneous_rollout.engine.speculation
    if speculation.enabled or not may_speculate or SPECULATION.name in kept_settings(given, ()):
        return [*rollout_warnings(given)]
    require_head(given.experiment.model, speculation.method)
    return [speculation.caveat(), *draft_warnings(given), *fp8_warnings(given)]
