"""Simulates six published gains of one policy over another, each with its range across the costs.

Three are of the training loop of C-MLFQ's authors (`benchmarks.accuracy.cmlfq_authors`). Two are of llm-d's router
(llm-d-incubation/llm-d-rl at 6acee55, quickstart/benchmarks/verl/workloads), for which a simple router stands in, and
whose engines' share of memory is assumed. One is of ThunderAgent (NovaSky-AI/SkyRL at a9564572e,
examples/train/thunder_agent), for which `kv_aware` stands in, and whose lengths are assumed.
"""

import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

import sim
from benchmarks.accuracy import cmlfq_authors
from benchmarks.publishing.store import ROOT
from benchmarks.studies import recipe
from libra.api import Placement
from libra.config.document import load_document
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.job.findings.margins import moves_of
from libra.job.resolve import resolve
from libra.workloads.preset import Distribution
from sim.backend.config import SimConfig
from sim.results.cost_range import CostRange, effect_of

_FACTORS: Final = "cost.rollout.step_time_factors"
_LOOP_BASELINE: Final = "least_connections"


class Gain(NamedTuple):
    """A measured ratio of two policies' speeds, and its simulated range."""

    name: str
    measured: float
    simulated: CostRange


class Pair(NamedTuple):
    """A published comparison of a policy with its baseline.

    Attributes:
        measured_s: The measured time per step, of the baseline and of the policy.
        simulate: Returns the same two times, by name, from a simulation under the given settings.
    """

    name: str
    job: dict[str, Any]
    measured_s: tuple[float, float]
    simulate: Callable[[dict[str, Any]], Mapping[str, float]]


class _LongPrompts(NamedTuple):
    """One of llm-d's workloads, and its measured rollout time in seconds without and with their router."""

    prompt_quantiles: dict[float, float]
    mean_prompt: int
    mean_output: int
    seconds: tuple[float, float]


_LONG_PROMPTS: Final = {
    "SCOTUS": _LongPrompts({0.1: 1500, 0.5: 6450, 0.9: 16359}, 7740, 603, (88.44, 61.08)),
    "arXiv": _LongPrompts({0.1: 6000, 0.5: 12300, 0.9: 20500}, 12890, 624, (148.2, 102.2)),
}
_LLM_D: Final = {
    "name": "llm_d",
    "hardware_config": "H200",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "model_arch_config": "Qwen3-4B",
    "cost": {"profile": "verl"},
    "colocate": True,
    "train_gpus": 8,
    "trainer": {"fsdp": True, "recompute": "full", "reference_model": True, "micro_batch_tokens": 28672},
    "total_steps": 1,
    "batch_size": 2048,
    "n_samples": 8,
    "max_concurrent_rollouts": 2048,
    "max_head_offpolicyness": 0,
    "sim": {"metrics_period_s": 0},
    "heterogeneous_rollout": {
        "instances": [{"tp": 1, "count": 8}],
        "max_model_len": 26624,
        "gpu_memory_utilization": 0.6,
        "engine": {"max_num_seqs": 1024, "max_num_batched_tokens": 8192},
        "scheduling": {"max_queue_length": 100},
    },
}
_THUNDER_HOURS: Final = (26.58, 8.84)
_THUNDER_STEPS: Final = 40
_THUNDER_SIMULATED_STEPS: Final = 8


@dataclass(frozen=True)
class Config:
    """`ByGroup` has no settings."""


class ByGroup:
    """Sends all samples of a prompt to one replica: the one that has had the fewest prompt tokens."""

    def __init__(self, config: Config, rng: Any) -> None:
        self.placement = Placement(self.choose)
        self.replicas: dict[int, Any] = {}
        self.tokens: dict[Any, int] = {}

    def on_event(self, now: float, event: Any, view: Any) -> Any:
        """Place the trajectories that are ready."""
        return self.placement.on_event(event, view)

    def choose(self, trajectory: Any, view: Any) -> tuple[Any, str]:
        """Return the replica of the trajectory's group."""
        if trajectory.group_id not in self.replicas:
            replica = min(view.replicas, key=lambda each: self.tokens.get(each, 0))
            self.replicas[trajectory.group_id] = replica
            self.tokens[replica] = self.tokens.get(replica, 0) + trajectory.prompt_tokens
        return self.replicas[trajectory.group_id], "its group's"


def _ranges(
    experiment: ExperimentConfig, seconds: Callable[[dict[str, Any]], Mapping[str, float]], baseline: str = ""
) -> dict[str, CostRange]:
    """Return each arm's range. `seconds` returns the time of every arm under some settings.

    The baseline is the first arm, unless another is named.
    """
    given = seconds({})
    baseline = baseline or next(iter(given))
    moved = [(cost, seconds(settings)) for cost, settings in moves_of(experiment, ())]
    effects = {
        arm: [each for cost, times in moved if (each := effect_of(cost, [1 / given[arm]], [1 / times[arm]]))]
        for arm in given
    }
    return {
        arm: CostRange.of(given[baseline] / given[arm], effects[baseline], effects[arm], of_policy=True)
        for arm in given
        if arm != baseline
    }


def _experiment(document: Document) -> ExperimentConfig:
    return resolve(document, {"sim": SimConfig}).experiment


def _training_loop() -> Iterator[Gain]:
    def seconds(settings: dict[str, Any]) -> dict[str, float]:
        found = cmlfq_authors.loop(cmlfq_authors.NUM_ORDERS, settings.get(_FACTORS))
        return {arm: each.seconds for arm, each in found.items()}

    document = load_document(cmlfq_authors.FOLDER / "loop.yaml")
    document.tree.pop("sweep", None)
    measured = cmlfq_authors.LOOP
    for arm, found in _ranges(_experiment(document), seconds, _LOOP_BASELINE).items():
        yield Gain(f"training loop, {arm}", measured[_LOOP_BASELINE].seconds / measured[arm].seconds, found)


def _rollouts(workload: _LongPrompts) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    prompts = Distribution.from_quantiles(workload.prompt_quantiles, minimum=249, maximum=24576)
    outputs = Distribution.from_quantiles({0.5: 480, 0.9: 1077}, minimum=50, maximum=2048)
    prompt, output = prompts.at(rng.normal(size=256)), outputs.at(rng.normal(size=2048))
    prompt = np.minimum(prompt * workload.mean_prompt / prompt.mean(), 24576).astype(int)
    output = np.minimum(output * workload.mean_output / output.mean(), 2048).astype(int)
    ids = np.repeat(np.arange(256), 8)
    return pd.DataFrame({"prompt_id": ids, "prompt_tokens": np.repeat(prompt, 8), "output_tokens": output})


@contextmanager
def _llm_d(name: str) -> Generator[Pair]:
    def seconds(settings: dict[str, Any]) -> dict[str, float]:
        runs = {
            arm: sim.run(job, router, set=settings) for arm, router in (("verl", "verl"), (name, ByGroup))
        }
        return {arm: run.summary.to_dict()["step_rollout_wait_s"] for arm, run in runs.items()}

    with tempfile.TemporaryDirectory() as folder:
        _rollouts(_LONG_PROMPTS[name]).to_csv(table := Path(folder, "rollouts.csv"), index=False)
        job = _LLM_D | {"workload": {"kind": "turns", "path": str(table)}}
        yield Pair(f"llm-d, {name}", job, _LONG_PROMPTS[name].seconds, seconds)


def _thunder() -> Pair:
    job = load_document(ROOT / recipe.JOB).tree | {"total_steps": _THUNDER_SIMULATED_STEPS}

    def seconds(settings: dict[str, Any]) -> dict[str, float]:
        kinds = ("concurrency_and_staleness", "kv_aware")
        runs = {kind: sim.run(job, set={"policies.admission.kind": kind, **settings}) for kind in kinds}
        return {kind: recipe.step_s(run.summary.to_dict()) for kind, run in runs.items()}

    before, after = (hours * 3600 / _THUNDER_STEPS for hours in _THUNDER_HOURS)
    return Pair("ThunderAgent", job, (before, after), seconds)


def published_pairs() -> Iterator[Pair]:
    """Yield the comparisons of llm-d and ThunderAgent. Each can be simulated until the next one is requested."""
    for name in _LONG_PROMPTS:
        with _llm_d(name) as pair:
            yield pair
    yield _thunder()


def _gain_of(pair: Pair) -> Gain:
    (found,) = _ranges(_experiment(Document(pair.job).copy()), pair.simulate).values()
    return Gain(pair.name, pair.measured_s[0] / pair.measured_s[1], found)


def policy_gains() -> Iterator[Gain]:
    """Yield the six gains."""
    yield from _training_loop()
    yield from map(_gain_of, published_pairs())
