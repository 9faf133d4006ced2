"""Chooses the preset that is simulated in place of a real job's episodes.

The preset follows from the task. It never depends on whether the job names its layout.
"""

from math import inf
from typing import Any, Final

from libra.config._completion.real_job import CONTEXT, size_of
from libra.config._workload_facts import DEFAULT_CONTEXT, preset_context
from libra.config.document import Document
from libra.config.job._executor_block import executor_settings
from libra.config.job._origins import fill, given_size, is_chosen
from libra.config.job._turn_sizes import turn_sizes
from libra.config.unchecked import value_at
from libra.workloads.preset import load_preset, preset_names

SIMULATED: Final = "workload.simulated"
ONE_TURN_PRESET: Final = "dapo_math"
_AGENT_PRESET: Final = "terminal_agent"
_PREBUILT_PRESETS: Final = {"r2e_gym": "terminal_agent_prebuilt"}
"""The presets of tasks whose images are prebuilt, so that their sandboxes start in seconds."""
_SHORT_AGENT_PRESET: Final = "polytrace_search"
"""It has the shortest prompts and turns of the agents' presets."""


def fill_lengths(document: Document) -> list[str]:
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
    names = [_PREBUILT_PRESETS.get(kind, kind)] if kind in preset_names() else []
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
