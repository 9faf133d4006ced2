"""The CPU time and memory that Libra adds to a verl job's calls.

    python -m benchmarks.frameworks.verl_calls [--gate]

The workers' side, the driver and its journal are the real ones, in one process, and messages are pickled. verl, Ray
and the servers are stand-ins; `make soak-verl` measures the same calls through Ray.
"""

import argparse
import asyncio
import gc
import pickle
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from executor.verl.driver import Driver, Poll
from executor.verl.job import plan_job
from executor.verl.link import GroupArrived, Link, Message, Reply, Route
from executor.verl.record import Attempt
from executor.verl.turns import Engines, Sample, Turn
from libra import api

MAX_CALL_MS: Final = 1.0
MAX_GROWTH_BYTES: Final = 8
"""For each call. Keeping a single number for each would take more."""
GROUP_SIZE: Final = 8
NUM_WORKERS: Final = 8
_ROLLOUT: Final = {
    "name": "vllm",
    "n": GROUP_SIZE,
    "tensor_model_parallel_size": 1,
    "data_parallel_size": 1,
    "pipeline_model_parallel_size": 1,
    "disaggregation.enabled": False,
    "full_determinism": False,
    "gpu_memory_utilization": 0.5,
    "max_num_seqs": 256,
    "max_num_batched_tokens": 8192,
    "enable_prefix_caching": True,
    "enforce_eager": False,
    "scheduling_policy": "fcfs",
    "disable_log_stats": True,
}
VERL_SETTINGS: Final[dict[str, Any]] = {
    "trainer.use_v1": True,
    "trainer.v1.trainer_mode": "sync",
    "trainer.nnodes": 1,
    "trainer.n_gpus_per_node": 8,
    "algorithm.adv_estimator": "grpo",
    "data.train_batch_size": 4,
    "data.max_prompt_length": 4096,
    "data.max_response_length": 4096,
    "actor_rollout_ref.model.path": "Qwen/Qwen3-8B",
    "actor_rollout_ref.actor.strategy": "fsdp2",
    **{f"actor_rollout_ref.rollout.{name}": value for name, value in _ROLLOUT.items()},
}


@dataclass
class Output:
    """The fields of verl's `TokenOutput`."""

    token_ids: list[int]
    log_probs: list[float] | None = None
    stop_reason: str = "completed"
    num_preempted: int | None = None
    extra_fields: dict[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True)
class ChunksConfig:
    chunk: int = 1024


class Chunks:
    """Continues each chunk on the replica with the fewest requests."""

    def __init__(self, config: ChunksConfig, rng: object) -> None:
        self._placement = api.Placement(self._choose, max_tokens=config.chunk)

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Any:
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: api.TrajectoryView, view: api.ClusterView) -> Any:
        least = view.least_turns()
        return least and (least[0], "fewest requests")


class StandInJob:
    """Libra's part of a job with eight servers. settings: those of the Hydra callback."""

    def __init__(self, out: Path, **settings: Any) -> None:
        job = plan_job({"out": str(out), "hardware": "H100", **settings}, VERL_SETTINGS)
        self.attempt = Attempt(job.out, job.info(), job.files(), pickle.dumps(job))
        self.servers = [f"server{number}" for number in range(8)]
        self.driver = Driver(job, self.attempt.journal, Poll(self.servers, {}, {}))
        self.failures: list[str] = []
        workers = [partial(self.exchange, f"worker{number}") for number in range(NUM_WORKERS)]
        self.links = [Link(exchange, job.timeout_s, self.failures.append) for exchange in workers]
        self._num_groups = 0

    async def exchange(self, worker: str, messages: list[Message]) -> Reply:
        """Call the driver as Ray would."""
        return pickle.loads(pickle.dumps(self.driver.exchange(worker, pickle.loads(pickle.dumps(messages)))))

    def submit(self, num_groups: int, version: int = 0) -> list[Sample]:
        """Report new groups, and return their samples."""
        samples: list[Sample] = []
        for number in range(self._num_groups, self._num_groups + num_groups):
            link = self.links[number % NUM_WORKERS]
            link.tell(GroupArrived(str(number), number, GROUP_SIZE, version))
            samples += [Sample(link, (str(number), index)) for index in range(GROUP_SIZE)]
        self._num_groups += num_groups
        return samples

    async def settle(self) -> None:
        """Wait until the driver has heard of every sample's end."""
        await asyncio.sleep(0)
        while self.driver.is_busy:
            await asyncio.sleep(0.001)


async def _step(job: StandInJob, num_groups: int, version: int) -> int:
    """Run single turns of 4,096 tokens in and 2,048 out. Returns the number of requests."""
    engines, prompt, num_requests = Engines(4096, 4096, 8192, frozenset({0}), False, str), [1] * 4096, 0

    async def send(route: Route | None, context: list[int], sampling: dict[str, Any]) -> Output:
        nonlocal num_requests
        assert route is not None
        num_requests += 1
        await asyncio.sleep(0)
        left = 4096 + 2048 - len(context)
        count = min(left, sampling.get("max_tokens", left))
        tokens = [1] * (count - 1) + [int(count < left)]
        return Output(tokens, [0.0] * count, extra_fields={"global_steps": version})

    async def run(sample: Sample) -> None:
        await sample.generate(Turn(engines, prompt, {"temperature": 1.0}), send)
        sample.end(1.0)

    await asyncio.gather(*map(run, job.submit(num_groups, version)))
    await job.settle()
    return num_requests


async def call_ms(out: Path, num_groups: int, **settings: Any) -> float:
    """Return the CPU time of a request, when all samples of a step call at once."""
    job = StandInJob(out, **settings)
    began_s = time.process_time()
    num_requests = await _step(job, num_groups, 0)
    spent_s = time.process_time() - began_s
    job.attempt.close(api.EndReason.COMPLETED)
    return 1e3 * spent_s / num_requests


async def growth_bytes(out: Path, num_steps: int, num_groups: int, **settings: Any) -> float:
    """Return the memory that stays for each request of `num_steps` steps, after as many to warm up."""
    job, sizes, num_requests = StandInJob(out, **settings), [], 0
    tracemalloc.start()
    try:
        for first in (0, num_steps):
            num_requests = sum([await _step(job, num_groups, first + step) for step in range(num_steps)])
            gc.collect()
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    job.attempt.close(api.EndReason.COMPLETED)
    return (sizes[1] - sizes[0]) / num_requests


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gate", action="store_true", help="fail above 1 ms a request, or if memory grows")
    gate, failed = parser.parse_args(argv).gate, False
    chunks = {"policy": "benchmarks.frameworks.verl_calls:Chunks"}
    print(f"{'policy':<18}{'CPU ms a request':>18}{'bytes kept a request':>22}")
    for name, settings in {"verl": {}, "chunks of 1,024": chunks}.items():
        with tempfile.TemporaryDirectory() as folder:
            spent_ms = asyncio.run(call_ms(Path(folder), 5_000 // GROUP_SIZE, **settings))
            kept = asyncio.run(growth_bytes(Path(folder), 20, 32, **settings))
        print(f"{name:<18}{spent_ms:>18.2f}{kept:>22.2f}")
        failed |= spent_ms > MAX_CALL_MS or kept > MAX_GROWTH_BYTES
    return int(gate and failed)


if __name__ == "__main__":
    sys.exit(main())
