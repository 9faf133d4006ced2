"""Completes a real job: its hardware, its concurrency, and the preset that is simulated in place of its episodes.

The preset follows from the task. It never depends on whether the job names its layout.
"""

from math import ceil, inf
from typing import Any, Final, cast

from libra.config._completion import this_machine
from libra.config._completion.context import one_turn_context, turn_sizes
from libra.config._launchers import abilities_of
from libra.config._reading.short_keys import short_key_errors
from libra.config._workload import DEFAULT_CONTEXT, own_preset, preset_context
from libra.config.document import Document
from libra.config.job._asynchrony import given_batches_ahead, least_age_limit
from libra.config.job._executor_block import executor_settings
from libra.config.job._origins import fill, given_size, is_chosen
from libra.config.resolve import resolve
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import router_defaults, value_at
from libra.core.errors import UserError, all_of
from libra.workloads.preset import load_preset

INSTANCES: Final = "heterogeneous_rollout.instances"
CONTEXT: Final = "heterogeneous_rollout.max_model_len"
STALENESS: Final = "max_head_offpolicyness"
IN_FLIGHT: Final = "max_concurrent_rollouts"
QUEUE: Final = "heterogeneous_rollout.scheduling.max_queue_length"
_ON_CPU: Final = {"heterogeneous_rollout.engine.block_size": 32, "executor.engines.dtype": "float32"}

SIMULATED: Final = "workload.simulated"
ONE_TURN_PRESET: Final = "dapo_math"
_AGENT_PRESET: Final = "terminal_agent"
_SHORT_AGENT_PRESET: Final = "polytrace_search"
"""It has the shortest prompts and turns of the agents' presets."""


def is_smallest_job(document: Document) -> bool:
    """Return whether the document trains a model on real episodes, and names no replicas. Raises UserError."""
    if value_at(document, INSTANCES) is not None or value_at(document, "workload.kind") != "environment":
        return False
    if missing := short_key_errors(document) + _missing_hardware(document):
        raise all_of(missing)
    return bool(value_at(document, "executor.model_path"))


def size_of(document: Document, key: str) -> int:
    """Return a top-level number of the experiment, or its default."""
    return given_size(document, key, cast(int, ExperimentConfig.__dataclass_fields__[key].default))


def lowest_staleness(document: Document) -> int:
    """Return the experiment's own staleness bound, or else the lowest that its other settings permit."""
    lowest = max(least_age_limit(document), size_of(document, "sync_interval") - 1)
    return given_size(document, STALENESS, lowest)


def work_ahead(document: Document) -> float:
    """Return the batches that may start ahead."""
    given = given_batches_ahead(document)
    return size_of(document, STALENESS) if given is None else given


def fill_concurrency(document: Document) -> None:
    """Let in as many trajectories as may start ahead, and let the router take them all."""
    in_flight = max(1, ceil((work_ahead(document) + 1) * size_of(document, "batch_size")))
    fill(document, {IN_FLIGHT: in_flight})
    if "max_queue_length" in router_defaults(document):
        fill(document, {QUEUE: in_flight})


def _missing_hardware(document: Document) -> list[UserError]:
    """The host that submits a job tells nothing about the nodes that will run it."""
    if not abilities_of(value_at(document, "executor.launcher")).spans_nodes:
        return []
    examples = {"hardware_config": "H100", "cluster": "{num_nodes: 1, gpus_per_node: 8}"}
    return [
        UserError(f"is required on a cluster, for example {key}: {example}", place=document.source, key=key)
        for key, example in examples.items()
        if key not in document.tree
    ]


def fill_hardware(document: Document) -> None:
    """Fill in this machine's GPUs, or its CPU, unless the experiment names its hardware."""
    if not {"hardware_config", "cluster"} <= document.tree.keys():
        gpus = [] if value_at(document, "hardware_config") == "CPU" else this_machine.find_gpus() or []
        smallest = min(gpus, key=lambda each: each["total_gib"], default=None)
        hardware = this_machine.hardware_of(smallest["name"], smallest["total_gib"]) if smallest else "CPU"
        fill(
            document,
            {"hardware_config": hardware, "cluster": {"num_nodes": 1, "gpus_per_node": len(gpus) or 1}},
        )
    if value_at(document, "hardware_config") == "CPU":
        fill(document, _ON_CPU)
        if value_at(document, "executor.trainer.dtype") is None:
            fill(document, {"trainer.dtype": "float32"})


def fill_smallest_job(document: Document) -> list[str]:
    """Fill in all but a real job's placement, and return notes. It is kept for released callers."""
    fill_hardware(document)
    if value_at(document, "colocate") is not False:
        fill(document, {STALENESS: lowest_staleness(document)})
    fill_concurrency(document)
    fill(document, {CONTEXT: one_turn_context(document)})
    return fill_episode_lengths(document)


def share_prompts_on_cpu(document: Document) -> None:
    """Share prompts where Megatron trains on a CPU. It is kept for released callers: completion does so anyway."""
    keys = ("trainer.share_prompts", "trainer.fsdp", "executor.trainer.routing_replay")
    is_given = any(value_at(document, key) is not None for key in keys)
    is_open = value_at(document, "hardware_config") == "CPU" and not is_given
    if is_open and not resolve(document, {}).experiment.model.layers:
        fill(document, {"trainer.share_prompts": True})


def fill_episode_lengths(document: Document) -> list[str]:
    """Set `workload.simulated` if a real job leaves it out, and return notes on what that assumes.

    The key stays unset if no preset suits the task and fits into the job's context.

    Raises:
        UserError: If the `executor` block is invalid.
    """
    if value_at(document, "workload.kind") != "environment" or value_at(document, SIMULATED) is not None:
        return []
    if name := task_preset(document):
        settings = task_settings(document, name)
    elif value_at(document, "executor.model_path") and _fits(document, ONE_TURN_PRESET):
        name, settings = ONE_TURN_PRESET, one_turn_settings(document)
    else:
        return []
    has_limits = document.tree.get("executor") is not None
    if context := preset_context(name, given_size(document, CONTEXT, DEFAULT_CONTEXT), has_limits=has_limits):
        settings["max_context_tokens"] = context
    fill(document, {SIMULATED: {"kind": "preset", **settings}})
    return preset_notes(name)


def task_settings(document: Document, name: str) -> dict[str, Any]:
    """Return the settings of the task's own preset, whose turns the job's limits cut one by one."""
    trained_groups = _num_trained(document) // max(1, size_of(document, "n_samples"))
    # Stale groups are dropped, and a real data set never runs out.
    return {"preset": name, "num_prompts": max(1, 2 * trained_groups)}


def one_turn_settings(document: Document) -> dict[str, Any]:
    """Return the settings of the preset for a task that has one turn, as far as Libra can tell."""
    return {
        "preset": ONE_TURN_PRESET,
        "num_prompts": max(1, _num_trained(document)),
        "max_new_tokens": executor_settings(document).sampling.max_new_tokens,
    }


def preset_notes(name: str) -> list[str]:
    """Return the notes that tell the user which lengths and rewards are assumed."""
    return [
        f"note: plans and simulations assume the lengths of the preset {name}, within the job's limits; "
        f"for real ones, set {SIMULATED}: {{kind: run, path: FOLDER}}",
        "note: they also assume rewards of 0 or 1, whose many equal groups most estimators skip; if your rewards "
        "are seldom equal, set cost.train.skip_equal_rewards: false, or training is simulated too fast",
    ]


def task_preset(document: Document) -> str | None:
    """Return the task's own preset, or else an agent's preset for a task of several turns."""
    kind = value_at(document, "workload.environment.kind")
    names = [own] if (own := own_preset(kind)) else []
    if turn_sizes(document) is not None and kind != ONE_TURN_PRESET:
        # The calculator of `arithmetic` answers at once, and needs no container.
        names += [_SHORT_AGENT_PRESET] if kind == "arithmetic" else [_AGENT_PRESET, _SHORT_AGENT_PRESET]
    return next((name for name in names if _fits(document, name)), None)


def _fits(document: Document, name: str) -> bool:
    """Return whether the user's context holds the preset's prompts.

    A context that Libra chose does not count, because Libra chooses one only for some forms of job.
    """
    context = inf if is_chosen(document, CONTEXT) else given_size(document, CONTEXT, DEFAULT_CONTEXT)
    return context > load_preset(name).first_prompt_tokens.maximum


def _num_trained(document: Document) -> int:
    return size_of(document, "total_steps") * size_of(document, "batch_size")
