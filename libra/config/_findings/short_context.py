"""Warns of a context that cannot hold the turns of a real job's task."""

from libra.config.job._turn_sizes import turn_sizes
from libra.config.resolve import Resolved
from libra.config.unchecked import value_at


def short_context_warnings(resolved: Resolved) -> list[str]:
    """Return a line if even short turns would fill the context before the task's last turn."""
    document, context = resolved.document, resolved.experiment.heterogeneous_rollout.max_model_len
    if value_at(document, "workload.kind") != "environment" or value_at(document, "executor.playback"):
        return []
    sizes = turn_sizes(document)
    if sizes is None or not sizes.is_known or context >= sizes.least_tokens:
        return []
    return [
        f"heterogeneous_rollout.max_model_len is {context:,}, but {sizes.turns} turns with results of up to about "
        f"{sizes.result_tokens:,} tokens need {sizes.least_tokens:,} or more, so episodes will end at a full "
        "context; raise it, or lower the task's max_turns or the size of its results"
    ]
