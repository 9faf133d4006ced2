"""Chooses the built-in preset of trajectory lengths with which a task is planned and simulated."""

from dataclasses import replace
from typing import Final

from libra.job.choices import CHOSEN
from libra.job.spec.spec import Spec
from libra.job.workload import own_preset, preset_context
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload

SIMULATED: Final = "workload.simulated"
_ONE_TURN_PRESET: Final = "dapo_math"
_AGENT_PRESET: Final = "terminal_agent"
_SHORT_AGENT_PRESET: Final = "polytrace_search"
"""The agent workload preset with the shortest prompts and turns."""


def task_presets(spec: Spec, num_turns: int) -> list[str]:
    """Return the presets that can stand for the job's task, best first."""
    kind = spec.environment and spec.environment.environment.get("kind")
    names = [own] if (own := own_preset(kind)) else []
    if num_turns > 1 and kind != _ONE_TURN_PRESET:
        # The calculator tool of `arithmetic` returns immediately and needs no container.
        names += [_SHORT_AGENT_PRESET] if kind == "arithmetic" else [_AGENT_PRESET, _SHORT_AGENT_PRESET]
    return [*names, _ONE_TURN_PRESET] if spec.executor.model_path else names


def derive_preset(spec: Spec, num_turns: int) -> list[str]:
    """Simulate a task with the first suitable preset whose prompts fit, unless `workload.simulated` is set.

    Returns notes on what the preset assumes. The key stays unset if no preset fits.
    """
    workload, context = spec.environment, spec.experiment.heterogeneous_rollout.max_model_len or 0
    if workload is None or workload.simulated is not None:
        return []
    fitting = (
        each
        for each in task_presets(spec, num_turns)
        if context > load_preset(each).first_prompt_tokens.maximum
    )
    if (name := next(fitting, None)) is None:
        return []
    preset = PresetWorkload(preset=name, max_context_tokens=preset_context(name, context, has_limits=True))
    spec.experiment.workload = replace(workload, simulated=preset)
    spec.credit(SIMULATED, name, CHOSEN)
    notes = [
        f"note: plans and simulations assume the lengths of the preset {name}, within the job's limits; "
        f"for real ones, set {SIMULATED}: {{kind: run, path: FOLDER}}"
    ]
    if has_own_reward(spec) and spec.experiment.cost.train.skip_equal_rewards is None:
        notes.append(
            "note: they also assume that your reward is 0 or 1, whose many equal groups most estimators skip; if it "
            "is seldom equal, set cost.train.skip_equal_rewards: false, or training is simulated too fast"
        )
    return notes


def has_own_reward(spec: Spec) -> bool:
    """Return whether the user's code computes the reward, so that Libra cannot know its values."""
    return spec.task is None or hasattr(spec.task, "rewards")
