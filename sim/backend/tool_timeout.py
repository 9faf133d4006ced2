"""Chooses the time limit of a simulated tool call."""

from dataclasses import replace

from libra.job.resolved import Resolved
from libra.workloads.mix import has_tasks
from sim.backend.config import SimConfig


def sim_config(resolved: Resolved) -> SimConfig:
    """Return the job's `sim` section, with the executor's tool timeout where that applies.

    It applies to a job that the executor can run, to one that sets it, and to one whose tool calls may hang.
    """
    config: SimConfig = resolved.private["sim"]
    is_real = has_tasks(resolved.experiment.workload) or resolved.executor.playback
    is_set = "tool_timeout_s" in (resolved.document.tree.get("executor") or ())
    if config.tool_timeout_s is None and (is_real or is_set or config.faults.slow_tool.hang_fraction):
        return replace(config, tool_timeout_s=resolved.executor.tool_timeout_s)
    return config
