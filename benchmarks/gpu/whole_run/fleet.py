"""The phase `fleet`: two tool-using pipelines that share one device, against running one after the other.

One after the other, each is a colocated run, so one such run gives the time of both. The simulator's prediction is
written before anything is measured. Both runs are stopped before their last step, so that they write no checkpoint.
Engines run without CUDA graphs, which saves most of the time that three of them take to start.
"""

import argparse
import asyncio
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import yaml

from benchmarks.execution.handover import run_shared, step_ends
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.train import require_one_gpu
from benchmarks.gpu.whole_run.e2e import (
    device_and_model,
    figures_line,
    new_folder,
    plan_for_steps,
    prediction,
    run_steps,
    write_experiment,
    write_json,
)
from benchmarks.gpu.whole_run.job import Job, JobEnvironment, reward_of
from executor.fleet.plan import make_fleet_plan, resolve_real_fleet
from executor.tasks.environments.base import End, Observation, Task, ToolCall
from executor.tasks.tools.result import ToolResult
from libra.config.document import apply_overrides, apply_sets, load_document
from libra.core.errors import UserError
from libra.core.ids import ToolStatus
from libra.job.fleet import resolve_fleet
from libra.job.resolve import resolve
from libra.record.fleet_runs.metrics import FleetRun
from libra.record.reader import Run
from sim.backend.config import SimConfig
from sim.fleet.config import FleetSimConfig
from sim.fleet.simulation import simulate_fleet
from sim.runner.simulation import simulate
from sim.validation.replay import replay


@dataclass(frozen=True, slots=True)
class ToolJob(Job):
    """Each trajectory has two turns of `output_tokens`, around a tool call that takes `tool_s` and no GPU."""

    prompts: int = 8
    output_tokens: int = 64
    steps: int = 3
    warmup_steps: int = 1
    tool_s: float = 8.0
    result_tokens: int = 64

    @property
    def sequence_tokens(self) -> int:
        """Length of a trajectory."""
        return self.prompt_tokens + 2 * self.output_tokens + self.result_tokens


SMALL = ToolJob(prompts=2, samples=4, prompt_tokens=32, output_tokens=8, tool_s=4.0, result_tokens=16)


class _Episode:
    def __init__(self, job: ToolJob, task: Task) -> None:
        self.first_prompt = Observation(text=task.text)
        self._job, self._has_called = job, False

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> End | ToolCall:
        if self._has_called:
            return End(reward_of(turn_token_ids))
        self._has_called = True
        return ToolCall("wait", self._wait)

    async def _wait(self) -> ToolResult:
        await asyncio.sleep(self._job.tool_s)
        return ToolResult(ToolStatus.SUCCESS, "x" * self._job.result_tokens, latency_s=self._job.tool_s)

    def observe(self, result: ToolResult) -> Observation:
        return Observation(text=result.payload)


class ToolEnvironment(JobEnvironment):
    """The job as an environment of the executor."""

    def __init__(self, config: ToolJob) -> None:
        super().__init__(config)
        self._job = config

    def reset(self, task: Task, rng: np.random.Generator) -> Any:
        """An episode of two turns."""
        return _Episode(self._job, task)


def run_fleet(args: argparse.Namespace, is_small: bool, out: Path, progress: Progress) -> None:
    """Write fleet.json, and the experiment and the fleet with their runs below fleet/. Raises UserError."""
    require_one_gpu(args, "fleet")
    job, folder = SMALL if is_small else ToolJob(), new_folder(out / "fleet")
    with tempfile.TemporaryDirectory(dir=out, prefix="model-") as weights:
        device, hardware, model = device_and_model(args, Path(weights))
        alone, together = write_files(folder, job, model, hardware, weights, args.sets)
        single = plan_for_steps(load_document(alone), job.steps)
        shared = make_fleet_plan(resolve_real_fleet(load_document(together)))
        predicted = predict(alone, together, job)
        result = prediction(args, device, job, predicted)
        write_json(out / "fleet.json", result)
        progress.row("fleet", f"predicted: {figures_line(predicted)}")
        say = partial(progress.row, "fleet")
        ending, result["handover"] = asyncio.run(run_shared(shared, folder / "shared", 2 * job.steps, say))
        run = ending.run
        write_json(out / "fleet.json", result | {"measured": {"shared_step_s": _shared_step_s(run, job)}})
        attempt = asyncio.run(run_steps(single, folder / "alone", job.steps, progress, "fleet"))
    measured = _figures(Run.open(attempt), run, job)
    rows = [pd.read_json(path, lines=True) for path in folder.glob("shared/pipelines/*/steps.jsonl")]
    result["logprob_diff_mean"] = max(
        each["logprob_diff_mean"] for steps in rows for each in steps["figures"]
    )
    difference = replay(folder / "shared").difference
    write_json(out / "fleet.json", result | {"measured": measured, "replays": not difference})
    progress.row("fleet", f"measured: {figures_line(measured)}")
    progress.row("fleet", f"a handover: {figures_line(result['handover'])}")
    if difference:
        raise UserError(f"{folder / 'shared'} does not replay: {difference}")


def write_files(
    folder: Path, job: ToolJob, model: str, hardware: str, weights: str, sets: Sequence[str]
) -> tuple[Path, Path]:
    """The colocated experiment and the fleet of two, each for the simulator and the executor."""
    alone = write_experiment(folder, job, model, hardware, weights)
    second = job.prompt_tokens + job.output_tokens + job.result_tokens
    turns = (
        f"0,{job.prompt_tokens},{job.output_tokens},wait,{job.tool_s}",
        f"1,{second},{job.output_tokens},,",
    )
    rows = (f"{i},{turn}\n" for i in range(4 * len(job.texts())) for turn in turns)
    head = "trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s\n"
    (folder / "turns.csv").write_text(head + "".join(rows))
    document = load_document(alone)
    changes = {
        "name": "tools",
        "total_steps": 2 * job.steps + 1,
        "workload.environment.kind": "benchmarks.gpu.whole_run.fleet:ToolEnvironment",
        "heterogeneous_rollout.engine.enforce_eager": True,
    }
    apply_overrides(document, changes, "the phase fleet")
    apply_sets(document, [each for each in sets if not each.startswith("fleet.")])
    alone.write_text(yaml.safe_dump(document.tree, sort_keys=False))
    pipelines = {name: {"experiment": alone.name, "train": 0, "rollout": 0} for name in "ab"}
    fleet = {"gpus_per_node": 1, "strict": True, "yield_after_s": 0.5, "pipelines": pipelines}
    document.tree = {"name": "tools", "fleet": fleet, "sim": {"rollouts": "turns", "poll_s": 0.5}}
    apply_sets(document, [each for each in sets if each.startswith("fleet.")])
    together = folder / "fleet.yaml"
    together.write_text(yaml.safe_dump(document.tree, sort_keys=False))
    return alone, together


def predict(alone: Path, together: Path, job: ToolJob) -> dict[str, float]:
    """Simulate both files."""
    simulate(resolve(load_document(alone), {"sim": SimConfig}), alone.with_name("predicted"))
    run = simulate_fleet(resolve_fleet(load_document(together), {"sim": SimConfig}, {"sim": FleetSimConfig}))
    return _figures(Run.open(alone.with_name("predicted")), run, job)


def _shared_step_s(run: FleetRun, job: ToolJob) -> float:
    """Time from one update to the next, of either pipeline."""
    return float(np.diff(step_ends(run.pipelines.values())[2 * job.warmup_steps - 1 : 2 * job.steps]).mean())


def _figures(alone: Run, shared: FleetRun, job: ToolJob) -> dict[str, float]:
    updates = alone.events[alone.events["type"] == "TrainStepFinished"].iloc[job.warmup_steps - 1 : job.steps]
    alone_s, shared_s = float(updates["t_s"].diff().mean()), _shared_step_s(shared, job)
    return {"alone_step_s": alone_s, "shared_step_s": shared_s, "gain": alone_s / shared_s}
