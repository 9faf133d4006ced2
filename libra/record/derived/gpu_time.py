"""Breaks down the cluster's total GPU time by activity, from a run's derived tables.

The fractions for training, generation, trainer wait, rollout wait, weight sync, transition and idle sum to 1.
Generation splits into decode, prefill and recompute, which only a simulated engine can distinguish.
"""

from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np

from libra.record.derived.cluster import ROLES

_PARTS: Final = (
    "training",
    "generation",
    "decode",
    "prefill",
    "recompute",
    "trainer_wait",
    "rollout_wait",
    "sync",
    "idle",
    "transition",
    "lent",
)


def streamed_s(steps: Mapping[str, Any]) -> Any:
    """Return the seconds spent on each step's gradients before the step began (streaming training).

    It is 0 where the record lacks it.
    """
    return np.nan_to_num(np.asarray(steps.get("streamed_s", 0.0), np.float64))


def gpu_time(
    pools: Mapping[str, Any], steps: Mapping[str, Any], replicas: Mapping[str, Any], end_s: float
) -> dict[str, float]:
    """Return the total GPU-seconds and each activity's fraction, all nan if the cluster was not recorded."""
    gpu_s = dict.fromkeys(_PARTS, nan)
    total_s = nan
    if pools and len(pools["t_s"]):
        lasts_s = np.diff(pools["t_s"], append=end_s)
        held_s = {role: float((pools[f"{role}_gpus"] * lasts_s).sum()) for role in ROLES}
        total_s = sum(held_s.values())
        gpu_s |= {role: held_s[role] for role in ("idle", "transition", "lent")}
        gpu_s |= _engines(replicas)
        gpu_s["training"] = _trainer_gpu_s(pools, end_s, steps["started_s"], steps["finished_s"])
        changed_s, started_s = (np.asarray(each, np.float64) for each in (pools["t_s"], steps["started_s"]))
        rows = np.searchsorted(changed_s, started_s, side="right") - 1
        gpu_s["training"] += float(
            np.sum(streamed_s(steps) * (pools["train_gpus"] + pools["lent_gpus"])[rows])
        )
        # A publication that overlaps the next step counts as training.
        until_s = np.minimum(steps["publish_finished_s"], np.append(steps["started_s"][1:], end_s))
        since_s = np.maximum(steps["publish_started_s"], steps["finished_s"])
        publish_s = _trainer_gpu_s(pools, end_s, since_s, until_s)
        load_s = float((replicas["tp"] * replicas["paused_s"]).sum())
        load_s = min(load_s, max(0.0, held_s["rollout"] - gpu_s["generation"]))
        gpu_s["sync"] = publish_s + load_s
        gpu_s["trainer_wait"] = max(0.0, held_s["train"] + held_s["lent"] - gpu_s["training"] - publish_s)
        gpu_s["rollout_wait"] = max(0.0, held_s["rollout"] - gpu_s["generation"] - load_s)
    shares = {f"gpu_{part}_share": gpu_s[part] / total_s if total_s > 0 else nan for part in _PARTS}
    # Round tiny values to 0, because subtracting equal float sums leaves a residue.
    return {"gpu_time_s": total_s} | {name: 0.0 if share < 1e-12 else share for name, share in shares.items()}


def _engines(replicas: Mapping[str, Any]) -> dict[str, float]:
    """Return the replicas' GPU-seconds in generation, and its split into decode, prefill and recompute.

    Recompute is the prefill of tokens whose KV cache was lost. Its share of the prefill time is its share of
    the prefilled tokens.
    """
    busy_s = replicas["tp"] * replicas["busy_s"]
    prefill_s = np.minimum(replicas["tp"] * replicas["prefill_s"], busy_s)
    repeated = replicas["recomputed_tokens"] + replicas["lost_prefix_tokens"]
    tokens = np.maximum(1, replicas["recomputed_tokens"] + replicas["prefill_tokens"])
    recompute_s = prefill_s * np.clip(repeated / tokens, 0.0, 1.0)
    return {
        "generation": float(busy_s.sum()),
        "decode": float((busy_s - prefill_s).sum()),
        "prefill": float((prefill_s - recompute_s).sum()),
        "recompute": float(recompute_s.sum()),
    }


def _trainer_gpu_s(pools: Mapping[str, Any], end_s: float, since_s: Any, until_s: Any) -> float:
    """Return the trainer's GPU-seconds within the intervals from `since_s` to `until_s`.

    Borrowed GPUs count too. Intervals with a nan bound are skipped.
    """
    times_s = np.append(pools["t_s"], end_s)
    held_s = np.append(0.0, np.cumsum((pools["train_gpus"] + pools["lent_gpus"]) * np.diff(times_s)))
    known = until_s > since_s
    since, until = (
        np.interp(np.asarray(bound[known], np.float64), times_s, held_s) for bound in (since_s, until_s)
    )
    return float(np.sum(until) - np.sum(since))
