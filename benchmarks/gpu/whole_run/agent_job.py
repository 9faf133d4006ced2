"""The job of `--agent`: recorded trajectories of mini-swe-agent on Terminal-Bench, with their tool times."""

import dataclasses
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.gpu.shapes import MAX_MODEL_LEN
from benchmarks.gpu.trace import Trajectory, read_trace
from benchmarks.gpu.whole_run.job import Job

_TRACE: Final = Path(__file__).parents[2] / "data/h200/trace_q4b_tp1_terminalbench_c64.csv"
_TO_RECORDED_TIME: Final = 10
"""The file holds a tenth of each recorded tool time, and at most 1 s. Calls take their recorded time, up to 10 s."""


@dataclass(frozen=True, slots=True)
class AgentJob(Job):
    """Every step plays the first `turns` turns of the same trajectories, and calls no tool after the last.

    A group is the first `samples` runs of a task. The tasks are the first `prompts`, by number, whose runs have the
    same length of prompt, at most `prompt_tokens`, and at most `output_tokens` after it.
    """

    samples: int = 3
    prompt_tokens: int = 2048
    output_tokens: int = 6144
    steps: int = 3
    warmup_steps: int = 1
    turns: int = 5

    @property
    def is_played(self) -> bool:
        """Whether Libra has to force the lengths."""
        return True

    def trajectories(self) -> list[Trajectory]:
        """Return the trajectories of a step, group by group."""
        groups = [[self._cut(run) for run in runs[: self.samples]] for runs in _runs_by_task()]
        chosen = [group for group in groups if self._fits(group)][: self.prompts]
        if len(chosen) < self.prompts:
            raise ValueError(f"{_TRACE.name} has only {len(chosen)} tasks for {self}")
        return [trajectory for group in chosen for trajectory in group]

    def lengths(self) -> list[int]:
        """Return the generated tokens of each trajectory."""
        return [sum(turn.output_tokens for turn in each.turns) for each in self.trajectories()]

    def _cut(self, run: Trajectory) -> Trajectory:
        *calling, last = run.turns[: self.turns]
        turns = [
            dataclasses.replace(turn, tool_latency_s=round(_TO_RECORDED_TIME * turn.tool_latency_s, 3))
            for turn in calling
        ]
        return Trajectory(run.trajectory_id, (*turns, dataclasses.replace(last, tool_latency_s=0.0)))

    def _fits(self, group: list[Trajectory]) -> bool:
        prompt_tokens = group[0].new_tokens(0)
        return (
            len(group) == self.samples
            and prompt_tokens <= self.prompt_tokens
            and all(each.new_tokens(0) == prompt_tokens for each in group)
            and all(each.num_tokens - prompt_tokens <= self.output_tokens for each in group)
        )


@cache
def _runs_by_task() -> list[list[Trajectory]]:
    """A trajectory's id is tbRUN_TASK."""
    runs: dict[str, list[Trajectory]] = {}
    for each in sorted(read_trace(_TRACE, MAX_MODEL_LEN), key=lambda each: each.trajectory_id):
        runs.setdefault(each.trajectory_id.partition("_")[2], []).append(each)
    return [runs[task] for task in sorted(runs)]
