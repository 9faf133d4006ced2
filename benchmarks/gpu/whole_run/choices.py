"""The phase `choices`: an agent job as given, with `start_ahead`, and one and two batches ahead.

Every step plays the same recorded trajectories of mini-swe-agent, with half of their tool times. The sandboxes' start
times have the shape of those of the preset `terminal_agent`, scaled down to fit a short run. Each arm starts its own
trainer and engine, and is compared with its prediction over the same steps.

`python -m benchmarks.gpu.whole_run.choices` prints the prediction for Qwen3-4B on an H200, and needs no GPU.
"""

import argparse
import json
import math
import tempfile
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.gpu.progress import Progress
from benchmarks.gpu.shapes import shape_of, write_model
from benchmarks.gpu.whole_run.agent_job import AgentJob
from benchmarks.gpu.whole_run.comparison import compare, simulated, with_sets
from benchmarks.gpu.whole_run.e2e import write_experiment
from benchmarks.gpu.whole_run.job import Job
from libra.config.document import load_document
from libra.config.reading.tree import Document
from libra.record.reader import Run


class _Arm(NamedTuple):
    """One choice. The first `warmup_steps` of its `steps` fill the pipeline, and are not timed."""

    batches_ahead: int
    batches_in_flight: float
    starts_ahead: bool
    warmup_steps: int
    steps: int


_ARMS: Final = {
    "as_given": _Arm(0, 1.0, False, 1, 3),
    "start_ahead": _Arm(0, 1.0, True, 1, 3),
    "ahead_1": _Arm(1, 1.375, True, 2, 8),
    "ahead_2": _Arm(2, 2.125, True, 3, 9),
}
_TOTAL_STEPS: Final = 16
"""No arm gets this far, so each has prompts to work ahead on, and none writes a checkpoint."""
_JOB: Final = AgentJob(12, 3, 2048, 2048, steps=_TOTAL_STEPS - 1)
_SMALL_JOB: Final = AgentJob(2, 2, 1024, 384, steps=_TOTAL_STEPS - 1, turns=2)
_START_QUANTILES: Final = {0.0: 2.3, 0.1: 3.1, 0.25: 5.3, 0.5: 8.7, 0.75: 35, 0.9: 130, 0.93: 300, 1.0: 300}
_LONGEST_START_S: Final = 8.0
_LONGEST_REWARD_S: Final = 1.0
_TOOL_FACTOR: Final = 0.5
_SLOTS_PER_TRAJECTORY: Final = 0.36


def run_choices(args: argparse.Namespace, small: bool, out: Path, progress: Progress) -> None:
    """Write choices.json, and the runs below choices/. Raises UserError."""
    job, steps = _SMALL_JOB if small else _JOB, {name: arm.steps for name, arm in _ARMS.items()}
    compare("choices", args, job, out, progress, partial(_arms, job, args.sets), _figures, steps)


def _write_turns(path: Path, job: Job) -> None:
    """Write the job's turns with their start, tool and reward times, which are the same in every step."""
    trajectories, rng = job.trajectories(), np.random.default_rng(0)
    count = len(trajectories)
    quantiles = (rng.permutation(count) + 0.5) / count
    starts_s = np.exp(np.interp(quantiles, list(_START_QUANTILES), np.log(list(_START_QUANTILES.values()))))
    starts_s *= _LONGEST_START_S / starts_s.max()
    rewards_s = _LONGEST_REWARD_S * (rng.permutation(count) + 1) / count
    rows = ["trajectory_id,task_id,turn,prompt_tokens,output_tokens,tool_latency_s,start_latency_s"]
    for i in range(count * 2 * _TOTAL_STEPS):
        turns = trajectories[i % count].turns
        waits_s = [*(_TOOL_FACTOR * turn.tool_latency_s for turn in turns[:-1]), rewards_s[i % count]]
        for number, (turn, wait_s) in enumerate(zip(turns, waits_s, strict=True)):
            lengths = f"{turn.prompt_tokens},{turn.output_tokens}"
            rows.append(f"{i},{i // job.samples},{number},{lengths},{wait_s:.3f},{starts_s[i % count]:.3f}")
    path.write_text("\n".join(rows) + "\n")


def _arms(
    job: Job, sets: list[str], folder: Path, model: str, hardware: str, weights: str
) -> dict[str, Document]:
    document = load_document(write_experiment(folder, job, model, hardware, weights))
    _write_turns(folder / "turns.csv", job)
    slots = round(_SLOTS_PER_TRAJECTORY * job.batch_size)
    given = with_sets(
        document,
        f"workload.slots={{calls: {slots}, rewards_are_calls: true}}",
        "heterogeneous_rollout.engine.max_num_seqs=128",
        "heterogeneous_rollout.scheduling.max_queue_length=128",
        *sets,
    )
    return {
        name: with_sets(
            given,
            f"max_head_offpolicyness={arm.batches_ahead}",
            f"max_concurrent_rollouts={math.ceil(arm.batches_in_flight * job.prompts) * job.samples}",
            f"start_ahead.enabled={arm.starts_ahead}",
        )
        for name, arm in _ARMS.items()
    }


def _figures(runs: dict[str, Path], job: Job) -> dict[str, Any]:
    """Return each arm's means over its timed steps, and its throughput as a ratio to that of the job as given."""
    found: dict[str, Any] = {}
    for name, path in runs.items():
        run: Any = Run.open(path)
        first, last = _ARMS[name].warmup_steps, _ARMS[name].steps
        steps, timed = run.train_steps.iloc[first - 1 : last], run.train_steps.iloc[first:last]
        trained = run.trajectories[run.trajectories["train_step"].isin(timed["version"])]
        span_s = steps["finished_s"].iloc[-1] - steps["finished_s"].iloc[0]
        means = {
            "step_s": span_s / len(timed),
            "train_s": (timed["finished_s"] - timed["started_s"]).mean(),
            "output_tokens_per_s": trained["output_tokens"].sum() / span_s,
            "age": timed["staleness_mean"].mean(),
            "slot_wait_s": (trained["slot_wait_s"] + trained["reward_wait_s"]).mean(),
        }
        found[name] = {key: round(float(value), 3) for key, value in means.items()}
    for arm in found.values():
        arm["ratio"] = round(arm["output_tokens_per_s"] / found["as_given"]["output_tokens_per_s"], 3)
    return found


def prediction() -> dict[str, Any]:
    """Simulate the full job with Qwen3-4B on an H200."""
    shape = shape_of("qwen3-4b")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        weights = write_model(folder / "model", shape, "bfloat16")
        return _figures(simulated(_arms(_JOB, [], folder, shape.name, "H200", str(weights)), folder), _JOB)


if __name__ == "__main__":
    print(json.dumps(prediction(), indent=2))
