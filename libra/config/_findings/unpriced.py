"""Name the settings of a real job that change its speed and that the simulator does not price."""

from typing import Any

from libra.config._findings.key_effects import UNPRICED
from libra.config._shipped import manual_page
from libra.config.document import Document
from libra.config.job._episodes import ASSUMED_CORES_PER_GPU, PER_NODE, SLOTS, assumes_cores
from libra.config.job._executor_block import executor_settings
from libra.config.unchecked import value_at


def unpriced_warnings(document: Document) -> list[str]:
    """Return a line that lists such settings, and one for each guess. A CPU's costs are too rough for them."""
    if value_at(document, "hardware_config") == "CPU":
        return []
    given = {key: value_at(document, key) for key in UNPRICED}
    slow = {key: value for key, value in given.items() if value is not None and value not in UNPRICED[key]}
    lines = [*_unknown_evaluations(document), *_unknown_slots(document)]
    if not slow:
        return lines
    listed = ", ".join(f"{key}={_shown(value)}" for key, value in slow.items())
    page = manual_page("reference/costs")
    return [f"not priced, although it changes a real run's speed: {listed}; see {page}", *lines]


def _shown(value: Any) -> Any:
    return [*value] if isinstance(value, tuple) else value  # pyright: ignore[reportUnknownVariableType]


def _unknown_evaluations(document: Document) -> list[str]:
    interval = executor_settings(document).evaluation.interval_steps
    if not interval or not executor_settings(document).evaluation.is_on:
        return []
    if value_at(document, "workload.evaluation") is not None:
        return []
    return [
        f"not priced, because the evaluations' size is unknown: executor.evaluation.interval_steps={interval}; set "
        "executor.evaluation.max_tasks to the number of held-out tasks"
    ]


def _unknown_slots(document: Document) -> list[str]:
    if assumes_cores(document):
        return [
            f"each node is assumed to have {ASSUMED_CORES_PER_GPU} cores for each GPU, and so "
            f"{value_at(document, f'{SLOTS}.calls_per_node')} slots for tool calls; set {PER_NODE} if yours differ"
        ]
    has_judge = value_at(document, "workload.environment.rewards") and not value_at(document, SLOTS)
    if has_judge and value_at(document, "workload.environment.kind") == "agent":
        return [
            "not priced: each of an agent's reward functions runs 8 calls at once; to simulate that for a group's "
            f"reward, set sim.group_reward_s and {SLOTS}.rewards"
        ]
    return []
