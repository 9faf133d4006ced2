"""Warns of the config keys of the executor and built-in tasks that affect real speed but are not simulated."""

from functools import partial

from libra.config.install_paths import manual_page
from libra.config.reading.tree import dotted, leaves
from libra.config.tasks.agent import AgentConfig
from libra.config.tasks.coding import R2EGymConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.settings import NotSimulated
from libra.job.choices import is_chosen
from libra.job.declared_keys import marks_of_type
from libra.job.deriving.episodes import ASSUMED_CORES_PER_GPU, PER_NODE, SLOTS, requested_cores
from libra.job.deriving.trainer import runs_as_libra
from libra.job.resolved import Resolved, to_plain
from libra.workloads.environment import EnvironmentWorkload, episode_slots
from libra.workloads.mix import under_source


def unpriced_warnings(job: Resolved) -> list[Finding]:
    """Return warnings about settings that affect real speed but that the simulator ignores or guesses.

    CPU runs get no warnings, because their cost model is too rough for these settings to matter.
    """
    if job.spec.is_on_cpu:
        return []
    if job.spec.mix:
        lines = (
            each.with_keys(partial(under_source, name=name))
            for name, own in job.sources().items()
            for each in unpriced_warnings(own)
        )
        return list(dict.fromkeys(lines))
    task = job.spec.environment.environment if job.spec.environment else {}
    values = {"executor": to_plain(job.executor), "workload": {"environment": task}}
    unpriced = marks_of_type(NotSimulated)
    slow = {
        key: value
        for path, value in leaves(
            values, lambda path, value: isinstance(value, dict) and dotted(path) not in unpriced
        )
        if (key := dotted(path)) in unpriced
        and not is_chosen(job.document, key)
        and value not in unpriced[key].free
    }
    lines = _unknown_slots(job)
    if not slow:
        return lines
    listed = ", ".join(f"{key}={slow[key]}" for key in unpriced if key in slow)
    page = manual_page("reference/costs")
    text = f"not modelled, although it changes a real run's speed: {listed}"
    return [Finding.warning("not_modelled", text, f"see {page}"), *lines]


def require_evaluation_size(job: Resolved) -> None:
    """Raise UserError if the job evaluates between steps, and the number of its held-out tasks is unknown."""
    evaluation, workload = job.executor.evaluation, job.experiment.workload
    is_known = not isinstance(workload, EnvironmentWorkload) or workload.evaluation is not None
    if evaluation.is_on and evaluation.interval_steps and runs_as_libra(job.spec) and not is_known:
        key = "executor.evaluation.max_tasks"
        raise UserError(
            "is required to simulate the evaluations, because their data cannot be counted here",
            place=origin_at(job.document, "executor.evaluation.interval_steps"),
            key=key,
            fix=f"add the line `{key}: N` with the number of held-out tasks",
        )


def _unknown_slots(job: Resolved) -> list[Finding]:
    task, slots = job.spec.task, episode_slots(job.experiment.workload)
    follows_cores = isinstance(task, R2EGymConfig) and task.all_nodes and not task.slots_per_node
    if (
        slots
        and follows_cores
        and not requested_cores(job.spec.slurm.options, job.experiment.cluster.gpus_per_node)
    ):
        text = (
            f"each node is assumed to have {ASSUMED_CORES_PER_GPU} cores for each GPU, and so "
            f"{slots.calls_per_node} slots for tool calls"
        )
        return [Finding.warning("assumed_cores", text, f"set {PER_NODE} if yours differ", key=PER_NODE)]
    if isinstance(task, AgentConfig) and task.rewards and not slots:
        text = "not modelled: each of an agent's reward functions runs 8 calls at once"
        fix = f"to simulate that for a group's reward, set sim.group_reward_s and {SLOTS}.rewards"
        return [Finding.warning("not_modelled", text, fix)]
    return []
