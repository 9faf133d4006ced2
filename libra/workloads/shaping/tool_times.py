"""Supplies the tool times that a table of turns lacks, and says what was assumed.

They come from the job's constant if it has one, else from the table's other calls, else from the workload preset
of the job's task.
"""

from dataclasses import replace
from typing import Final

import numpy as np

from libra.core.errors import Key, UserError
from libra.core.findings import Finding
from libra.workloads.preset import NO_TOOL, load_preset
from libra.workloads.shaping.missing_values import drawn_like, filled_from_others
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.table import Floats, Ints
from libra.workloads.turn_columns import TurnColumns

TOOL_TIME: Final = "workload.tool_latency_s"
NO_TOOL_TIMES: Final = "no_tool_times"
"""The code of the finding that a table has no tool times, and that nothing supplies them."""

_LAST_CALL: Final = -1


def with_tool_times(
    turns: TurnColumns, constant_s: float | None, preset: str | None
) -> tuple[TurnColumns, list[Finding]]:
    """Return the turns with a time for every tool call, and what was assumed.

    A trajectory's last call computes its reward. That time is optional, and is 0 s unless the table or the preset
    gives one. If nothing supplies the other calls' times, they are 0 s too, and a finding has the code
    `NO_TOOL_TIMES`.

    Args:
        constant_s: The time that the job states for calls without one.
        preset: The name of the workload preset for the job's task.
    """
    times_s = turns.tool_latency_s.copy()
    is_last = np.zeros(len(times_s), dtype=np.bool_)
    is_last[turns.first_turn[1:] - 1] = True
    is_named = np.array(turns.tool_names)[turns.tool] != NO_TOOL
    is_missing = np.isnan(times_s)
    has_times = bool((~is_last & ~is_missing).any())
    # A table that has times leaves out those of the turns that called no tool.
    is_call = ~is_last & (is_named | ~is_missing | (not has_times))
    untimed = is_call & is_missing
    lacking = f"the table has no times for {untimed.sum():,} tool calls"
    findings: list[Finding] = []
    if constant_s is not None:
        times_s[untimed] = constant_s
        text = f"{lacking}, so each takes {constant_s:g} s"
        findings += [Finding.detail("stated_tool_times", text, key=TOOL_TIME)] if untimed.any() else []
    elif has_times or not untimed.any():
        for calls, what in ((is_call, "tool calls"), (is_last & is_named, "last turns")):
            times_s, drawn = filled_from_others(times_s, calls, turns.tool, what, "tool_latency_s")
            findings += drawn
    elif preset is not None:
        times_s = np.where(is_missing, _times_like(preset, turns.first_turn), times_s)
        text = f"{lacking}, so their latency is drawn from the preset {preset}"
        fix = f"add the column tool_latency_s, or set {TOOL_TIME} to a constant"
        findings.append(Finding.warning("preset_tool_times", text, fix, key=TOOL_TIME))
    else:
        fix = f"a job needs the column tool_latency_s, a constant in {TOOL_TIME}, or a task that has a preset"
        findings.append(Finding.warning(NO_TOOL_TIMES, lacking, fix, key=TOOL_TIME))
    return replace(turns, tool_latency_s=np.nan_to_num(times_s)), findings


def missing_tool_times(finding: Finding) -> UserError:
    """Return the error that rejects a job whose table has the finding `NO_TOOL_TIMES`."""
    return UserError(
        f"is required, because {finding.text}",
        key=TOOL_TIME,
        fix=(
            "add the line `",
            Key(TOOL_TIME),
            ": SECONDS`, where 0 is allowed, or the column tool_latency_s",
        ),
    )


def _times_like(preset: str, first_turn: Ints) -> Floats:
    """Draw each turn's tool time from the calls at the same place in a sample of the preset's trajectories."""
    sample = SyntheticSource(PresetWorkload(preset=preset), seed=0, n_samples=8).chunk(0)
    last_place = len(load_preset(preset).call_latency_factors) - 1

    def places(starts: Ints) -> Ints:
        found: Ints = np.minimum(
            np.arange(int(starts[-1])) - np.repeat(starts[:-1], np.diff(starts)), last_place
        )
        found[starts[1:] - 1] = _LAST_CALL
        return found

    return drawn_like(places(first_turn), sample.tool_latency_s, places(sample.first_turn), "preset")
