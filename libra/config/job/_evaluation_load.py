"""Gives the simulator the evaluations of a real job, where their size is known."""

from dataclasses import asdict
from typing import Final

from libra.config.document import Document
from libra.config.job._episode_limits import real_limits, set_derived
from libra.config.job._executor_block import executor_settings
from libra.config.unchecked import value_at
from libra.workloads._real_job import EvaluationLoad

EVALUATION: Final = "workload.evaluation"


def with_evaluation_load(document: Document, *, runs: bool) -> Document:
    """Return the document with `workload.evaluation` set from `executor.evaluation`. Raises UserError.

    runs: the executor reads it. Otherwise a stored configuration stays as it is, because a replay needs that.
    """
    has_episodes = value_at(document, "workload.kind") == "environment"
    if not has_episodes or document.tree.get("executor") is None or (document.stored and not runs):
        return document
    config = executor_settings(document).evaluation
    load = None
    if config.is_on and config.max_tasks:  # Otherwise only the held-out data could tell their size.
        turn_tokens = None
        if config.max_new_tokens:
            turn_tokens = real_limits(document, config.max_new_tokens).max_turn_tokens
        load = asdict(EvaluationLoad(config.max_tasks, config.n_samples, config.interval_steps, turn_tokens))
    return set_derived(document, EVALUATION, load, "executor.evaluation")
