"""Cost model constants fitted to published training runs.

`python -m benchmarks.frameworks.advice_runs` fits and describes each one.
"""

from typing import Any, Final

from libra.cost.hardware import Model
from libra.frameworks.job import HostCosts

COSTS: Final = {
    "eager": 1.3,
    "eager_plain": 0.601,
    "token_s": 0.000162,
    "fsdp": 1.4,
    "megatron": 1.22,
    "old_trainer": 1.59,
    "unbound": 1.08,
    "moe": 2.52,
    "launch_s": 0.00245,
    "fixed_s": 0.727,
    "padded_token_s": 4.01e-08,
    "offloaded_byte_s": 3.89e-11,
    "layer_s": 0.00139,
    "reallocation_s": 1.14,
}
_OLD_VLLM_TOKEN_S: Final = {2: 200e-6, 3: 130e-6}
"""Host seconds per generated token, by verl minor version, from logs outside the scored benchmark runs."""


def eager_factor(model: Model, tp: int) -> float:
    """Return `cost.rollout.eager_factor`, the multiplier on kernel launch time without CUDA graphs.

    On an H200, launching a layer took 0.48 ms at TP 1 and 0.54 ms at TP 2.
    """
    return COSTS["eager" if model.qk_norm else "eager_plain"] * (0.54 / 0.48 if tp > 1 else 1)


def verl_host() -> HostCosts:
    """Return the host-side overheads of the training stages in verl and its forks."""
    padded_s, offloaded_s = COSTS["padded_token_s"], COSTS["offloaded_byte_s"]
    return HostCosts(padded_s, offloaded_s, COSTS["layer_s"], True, reallocation_s=COSTS["reallocation_s"])


def verl_costs(minor: int, *, fsdp: bool, is_sglang: bool = False) -> dict[str, Any]:
    """Return the fitted cost model settings for a verl minor version, by dotted config key."""
    token_s = 0.0 if is_sglang else (_OLD_VLLM_TOKEN_S | {4: COSTS["token_s"]}).get(minor, 0.0)
    slowness = COSTS["old_trainer" if minor < 5 else "fsdp" if fsdp else "megatron"]
    return {
        "cost.rollout.async_scheduling": is_sglang,
        "cost.rollout.host_per_token_s": token_s,
        "cost.train.fixed_s": COSTS["fixed_s"],
        "cost.train.compute.trainer_efficiency": 1 / slowness,
        "cost.train.compute.moe_factor": 1 / COSTS["moe"],
        "cost.train.compute.launch_s": COSTS["launch_s"],
        "cost.train.compute.scales_by_gpu": False,
    }
