"""Measures a whole executor run with thousands of trajectories in flight, on stand-in engines and trainer.

    python -m benchmarks.execution.concurrency [--gate] [--streams 2000] [--steps 10]

All else is real: policies, environment port, batches, weight loads, checkpoints, journal and record. The engines are
processes of their own, so CPU time and memory are the driver's. Three runs are made, each in a new process: one with
64 in flight, one with `--streams` for ten times `--steps`, and one with long turns, which gives the cost of a token.

`--gate` requires that every trajectory is trained on once, that a turn costs at most 1.5 times the CPU it does at 64,
and that memory after ten times the steps is at most 1.1 times that after `--steps`.
"""

import argparse
import asyncio
import contextlib
import io
import multiprocessing
import resource
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.execution.driver import Load, endpoints
from executor.runtime.attempt import Parts, execute
from executor.runtime.lifecycle import RealBackend
from executor.storage.run_folder import RunFolder
from executor.tasks.environments.base import End, Observation, StepOutcome, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from executor.trainer.batch import StepResult, TrainBatch
from libra.core.ids import EndReason, Place, ToolStatus
from tests.support import fake_run

MAX_CPU_RATIO: Final = 1.5
MAX_MEMORY_RATIO: Final = 1.1
BATCH: Final = 200
TURNS: Final = 2
_PROMPT_TOKENS: Final = 256
_TURNS_PER_S: Final = 200.0
"""The engines' pace over all streams. It is the same at any concurrency, and leaves the driver some idle time."""


@dataclass(frozen=True)
class EchoConfig:
    """No settings."""


class Echo:
    """Two turns with a tool call between them, which answers at once."""

    def __init__(self, config: EchoConfig) -> None:
        self.tasks = [Task(i, f"{i:0{_PROMPT_TOKENS}d}") for i in range(100)]
        self.turn_rules = TurnRules()

    def reset(self, task: Task, rng: np.random.Generator) -> "_Episode":
        """See `Environment`."""
        return _Episode(Observation(text=task.text))


@dataclass
class _Episode:
    first_prompt: Observation
    num_turns: int = 0

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        self.num_turns += 1
        return ToolCall("echo", self._call) if self.num_turns < TURNS else End(1.0)

    async def _call(self) -> ToolResult:
        return ToolResult(ToolStatus.SUCCESS, "x" * 64, 0.0)

    def observe(self, result: ToolResult) -> Observation:
        return Observation(text=result.payload)


@dataclass
class Measured:
    """Of one run. rss_mib: at each train step. times_trained: by trajectory id."""

    times_trained: bytearray
    cpu_s: float = 0.0
    num_tokens: int = 0
    most_generating: int = 0
    rss_mib: list[float] = field(default_factory=list)

    @property
    def num_turns(self) -> int:
        """Of the trajectories that were trained on."""
        return TURNS * sum(self.times_trained)

    @property
    def turn_ms(self) -> float:
        """CPU time of a turn."""
        return 1e3 * self.cpu_s / self.num_turns


@dataclass
class _Trainer(fake_run.FakeTrainer):
    measured: Any = None
    backend: RealBackend | None = None
    began_s: float = 0.0

    def watch_world(self, backend: RealBackend) -> None:
        self.backend, self.began_s = backend, time.process_time()

    async def step(self, batch: TrainBatch, version: int) -> StepResult:
        assert self.backend is not None
        batch.to_bytes()  # as the real client does
        result, measured = await super().step(batch, version), self.measured
        self.batches.clear()
        for sample in batch.samples:
            measured.times_trained[sample.trajectory_id] += 1
            measured.num_tokens += int(sample.loss_mask.sum())
        generating = self.backend.controller.view.count(Place.GENERATING)
        measured.most_generating = max(measured.most_generating, generating)
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        measured.rss_mib.append(pages * resource.getpagesize() / 2**20)
        measured.cpu_s = time.process_time() - self.began_s
        return result


async def _run(folder: Path, streams: int, steps: int, turn_tokens: int) -> Measured:
    turn_s = streams / _TURNS_PER_S * max(1, turn_tokens / 256)
    load = Load(in_flight=streams, max_tokens=turn_tokens, tokens_per_s=turn_tokens / turn_s)
    trainer = _Trainer(measured=Measured(bytearray(steps * BATCH)))

    @contextlib.asynccontextmanager
    async def trainer_of(*_: object) -> AsyncIterator[Any]:
        yield trainer

    async with endpoints(load, folder) as addresses:
        plan = fake_run.plan_with(
            folder,
            {"kind": "benchmarks.execution.concurrency:Echo"},
            *(f"total_steps={steps}", f"batch_size={BATCH}", "n_samples=8", "max_head_offpolicyness=100"),
            *(f"workload.max_prompts={steps * BATCH // 8}", f"max_concurrent_rollouts={streams}"),
            f"heterogeneous_rollout.max_model_len={load.max_model_len}",
            f"heterogeneous_rollout.engine={{max_num_seqs: {streams}, max_num_batched_tokens: 8192}}",
            f"heterogeneous_rollout.scheduling.max_queue_length={streams}",
            f"executor.trainer.max_seq_length_tokens={load.max_model_len}",
            f"executor.engines={{endpoints: {list(addresses)}, health_period_s: 2}}",
            *(f"executor.sampling.max_new_tokens={turn_tokens}", "executor.metrics_period_s=2"),
            "executor.checkpoint={interval_steps: 10, keep: 2}",
        )
        # Without a stop token every turn has its full length.
        parts = Parts(trainer_of, lambda path: fake_run.ChatTokens(fake_run.ByteTokenizer(), ()))
        with contextlib.closing(RunFolder.open(folder / "run", plan.resolved.tree(), {}, fresh=False)) as run:
            launcher, host = fake_run.this_machine(), fake_run.host_of(plan)
            outcome = await execute(plan, run, launcher, host, lambda _: None, trainer.watch_world, parts)
    assert (outcome.reason, outcome.error) == (EndReason.STEPS_DONE, None), outcome
    return trainer.measured


def measure(streams: int, steps: int, turn_tokens: int = 64) -> Measured:
    """One run in this process."""
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stderr(io.StringIO()):
        return asyncio.run(_run(Path(name), streams, steps, turn_tokens))


def verdicts(few: Measured, many: Measured, long: Measured) -> tuple[list[str], bool]:
    """The lines to print, and whether the gate holds."""
    cpu_ratio = many.turn_ms / few.turn_ms
    steps = len(many.rss_mib) // 10
    early, late = max(many.rss_mib[:steps]), max(many.rss_mib)
    wrong = sum(count != 1 for run in (few, many, long) for count in run.times_trained)
    token_us = (
        1e3
        * (long.turn_ms - few.turn_ms)
        / (long.num_tokens / long.num_turns - few.num_tokens / few.num_turns)
    )
    lines = ["in flight    turns  tokens/turn  CPU ms/turn  CPU us/token  tokens/CPU s"]
    lines += [
        f"{run.most_generating:9,d} {run.num_turns:8,d} {run.num_tokens / run.num_turns:12,.0f} {run.turn_ms:12.2f} "
        f"{1e6 * run.cpu_s / run.num_tokens:13.1f} {run.num_tokens / run.cpu_s:13,.0f}"
        for run in (few, many, long)
    ]
    lines += [
        f"a further generated token costs {token_us:.1f} us",
        f"trajectories lost or trained twice: {wrong}",
        f"CPU a turn, many over few: {cpu_ratio:.2f} (gate {MAX_CPU_RATIO:g})",
        f"peak memory: {early:.0f} MiB by step {steps}, {late:.0f} MiB by step {len(many.rss_mib)}: "
        f"{late / early:.2f} (gate {MAX_MEMORY_RATIO:g})",
    ]
    return lines, not wrong and cpu_ratio <= MAX_CPU_RATIO and late <= MAX_MEMORY_RATIO * early


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.execution.concurrency", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--streams", type=int, default=2000)
    parser.add_argument("--steps", type=int, default=10, help=f"of {BATCH} trajectories")
    parser.add_argument("--gate", action="store_true", help="exit 1 beyond the bounds")
    args = parser.parse_args()
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 65_536), most))
    runs = ((64, args.steps, 64), (args.streams, 10 * args.steps, 64), (64, 2, 1024))
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        lines, holds = verdicts(*(pool.submit(measure, *run).result() for run in runs))
    print("\n".join(lines))
    return int(args.gate and not holds)


if __name__ == "__main__":
    sys.exit(main())
