"""Draws jobs from a seed. Their lengths come from the presets that were fitted to recorded runs."""

from dataclasses import dataclass, replace
from math import ceil
from typing import Any, Final, TypeAlias

import numpy as np

Settings: TypeAlias = dict[str, Any]

STEPS: Final = 100
_GROUP_SIZE: Final = 8
_GPUS: Final = ("H100", "H200", "H20", "A800")
_SIZES: Final = {
    "Qwen3-4B": (8, 16, 24),
    "Qwen3-8B": (8, 16, 32),
    "Qwen3-14B": (16, 24, 32),
    "Qwen3-30B-A3B": (24, 32),
}
"""Numbers of GPUs, by model."""
_RULES: Final = (
    (0, 0, "wait"),
    (1, 1, "wait"),
    (2, 2, "wait"),
    (4, 4, "wait"),
    (1, "none", "wait"),
    (2, 4, "drop"),
    (4, 4, "drop"),
)
"""The batches ahead, the age limit, and what happens to a group that would pass it."""
_FURTHER_RULES: Final = ((2, 2, "drop_finished"),)
_FILTERING_SHARE: Final = 0.3
_RARE_SYNC_SHARE: Final = 0.2
"""Of the jobs that wait for old groups and may be two steps behind, those that sync every other step."""
_SLOTTED_SHARE: Final = 0.5
"""Of the jobs with tools, those whose calls wait for slots."""


@dataclass(frozen=True)
class _Lengths:
    """A preset, with batch sizes that keep a simulated step at about a thousand turns or fewer."""

    preset: str
    batch_sizes: tuple[int, ...]
    max_context_tokens: int
    mean_tokens: int
    has_tools: bool


_LENGTHS: Final = (
    _Lengths("polytrace_code", (64, 128), 20480, 9500, has_tools=False),
    _Lengths("polytrace_long_math", (64, 128), 32768, 9500, has_tools=False),
    _Lengths("polytrace_math", (128, 256), 24576, 600, has_tools=False),
    _Lengths("polytrace_search", (64, 128), 12288, 200, has_tools=True),
    _Lengths("tau_dialogue", (32, 64), 16384, 700, has_tools=True),
    _Lengths("terminal_agent", (32,), 32768, 4800, has_tools=True),
)


@dataclass(frozen=True)
class Job:
    """A job without a layout. settings: by key path."""

    seed: int
    drifts: bool
    description: str
    settings: Settings

    @property
    def name(self) -> str:
        """A name that is unique among all jobs."""
        return f"{'drifting' if self.drifts else 'steady'}_{self.seed}"


def draw_job(seed: int, *, drifts: bool = False, steps: int = STEPS, extended: bool = False) -> Job:
    """Return the job of this seed. It is priced as the executor runs it, so a new plan restarts its trainer.

    extended: it may also have `drop_finished`, a sync every other step, or slots for its tools.
    """
    rng = np.random.default_rng([seed, drifts])
    model = _pick(rng, tuple(_SIZES))
    gpu = _pick(rng, _GPUS)
    num_gpus = _pick(rng, _SIZES[model])
    lengths = _pick(rng, _LENGTHS)
    batch_size = _pick(rng, lengths.batch_sizes)
    ahead, age, on_stale = _pick(rng, _RULES + _FURTHER_RULES if extended else _RULES)
    in_flight = batch_size * max(1, ceil((ahead + 1) * _pick(rng, (1.0, 1.0, 0.5))))
    filters = bool(rng.random() < _FILTERING_SHARE)
    workload: Settings = {
        "kind": "preset",
        "preset": lengths.preset,
        "num_prompts": 8 * steps * batch_size // _GROUP_SIZE,
        "max_context_tokens": lengths.max_context_tokens,
        "reward_probability": _pick(rng, (0.5, 0.65, 0.8)),
    }
    if drifts:
        workload["drift"] = _drift(rng, lengths)
    settings: Settings = {
        "name": "random_job",
        "seed": seed,
        "hardware_config": gpu,
        "model_arch_config": model,
        "cluster": {"num_nodes": num_gpus // 8, "gpus_per_node": 8},
        "batch_size": batch_size,
        "n_samples": _GROUP_SIZE,
        "total_steps": steps,
        "cost": {"profile": "libra", "sync": {"mode": "direct"}},
        "max_concurrent_rollouts": in_flight,
        "max_batches_ahead": ahead,
        "max_head_offpolicyness": age,
        "policies.training": {"on_stale": on_stale, "dynamic_sampling": filters},
        "heterogeneous_rollout.max_model_len": lengths.max_context_tokens,
        "heterogeneous_rollout.scheduling": {"scheduler_type": "load_balance", "max_queue_length": in_flight},
        "workload": workload,
        "sim.metrics_period_s": 0,
    }
    parts = [
        f"{model} on {num_gpus} {gpu}",
        f"{batch_size} of {lengths.preset}",
        f"{in_flight} in flight",
        f"ahead {ahead}, age {age}, {on_stale}",
    ]
    if filters:
        parts.append("dynamic sampling")
    if extended and on_stale == "wait" and ahead >= 2 and rng.random() < _RARE_SYNC_SHARE:
        settings["sync_interval"] = 2
        parts.append("a sync every other step")
    if extended and lengths.has_tools and rng.random() < _SLOTTED_SHARE:
        slots = in_flight // _pick(rng, (2, 4, 8))
        environment = {"kind": "code_agent", "max_turns": 200, "sandbox": {"max_concurrent": slots}}
        settings["workload"] = {"kind": "environment", "environment": environment, "simulated": workload}
        settings["executor"] = {"model_path": f"Qwen/{model}", "sampling": {"max_new_tokens": 2048}}
        parts.append(f"{slots} slots")
    return Job(seed, drifts, "; ".join(parts), settings)


def draw_growing_job(seed: int) -> Job:
    """Return the drifting job of this seed, but with outputs that grow six to tenfold, as in long reasoning runs."""
    job = draw_job(seed, drifts=True)
    workload = job.settings["workload"]
    usual = next(each.mean_tokens for each in _LENGTHS if each.preset == workload["preset"])
    factor = int(np.random.default_rng(seed).integers(6, 11))
    drift = {"from_mean_tokens": usual / factor, "to_mean_tokens": usual}
    return replace(job, settings=job.settings | {"workload": workload | {"drift": drift}})


def _drift(rng: np.random.Generator, lengths: _Lengths) -> Settings:
    """Outputs triple or shrink to a third, or else tools' outputs or latencies grow."""
    short, usual = lengths.mean_tokens / 3, lengths.mean_tokens
    drifts: list[Settings] = [
        {"from_mean_tokens": short, "to_mean_tokens": usual},
        {"from_mean_tokens": usual, "to_mean_tokens": short},
    ]
    if lengths.has_tools:
        drifts += [{"payload_factor": 3.0}, {"tool_latency_factor": 3.0}]
    return _pick(rng, tuple(drifts))


def _pick[T](rng: np.random.Generator, choices: tuple[T, ...]) -> T:
    return choices[int(rng.integers(len(choices)))]
