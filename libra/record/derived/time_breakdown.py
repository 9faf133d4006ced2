"""Breaks down the waits of turns, and the cluster's GPU time by activity, from a run's derived tables.

The fractions of GPU time for training, generation, trainer wait, rollout wait, weight sync, transition and idle sum
to 1. Generation splits into decode, prefill and recompute, which only a simulated engine can distinguish.
"""

from collections.abc import Mapping
from math import nan
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.record.derived.cluster import ROLES
from libra.workloads.table import Floats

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


class Waits(NamedTuple):
    """The seconds that each finished turn waited after it became ready to submit.

    Attributes:
        replica_s: The time at the router, before submission to a replica.
        queue_s: The time not generating, at the router or in the engine's queue.
        first_token_s: The time until the first token.
    """

    replica_s: Floats
    queue_s: Floats
    first_token_s: Floats


class EngineTimes(NamedTuple):
    """Each finished turn's queueing time, TTFT and latency in seconds, excluding waits at the router.

    Attributes:
        is_continued: Whether an earlier attempt at the turn had already generated tokens.
    """

    queue_s: Floats
    first_token_s: Floats
    latency_s: Floats
    is_continued: npt.NDArray[np.bool_]


class _EarlierAttempts(NamedTuple):
    """The combined timing of a turn's interrupted attempts that generated tokens.

    Attributes:
        first_submitted_s, first_token_s: When the first attempt was submitted, and produced a token.
        submitted_s, running_s: The attempts' total time on replicas, with and without queueing.
    """

    first_submitted_s: float
    first_token_s: float
    submitted_s: float = 0.0
    running_s: float = 0.0


class Attempts:
    """A tracker of failed or aborted attempts at turns, so that a turn's wait times cover all attempts.

    Attempts belong to the same turn if they share the trajectory id and the time at which the turn became
    ready.
    """

    def __init__(self) -> None:
        self._earlier: dict[tuple[int, float], _EarlierAttempts] = {}

    def add_failed(self, turns: Mapping[str, Any]) -> list[int]:
        """Record failed attempts, and return the row indices of those that produced their turn's first token.

        An attempt that generated nothing counts as waiting time. If an attempt has no start time, its
        submission time is used.
        """
        names = ("trajectory_id", "ready_s", "submitted_s", "started_s", "first_token_s", "finished_s")
        with_tokens = np.flatnonzero(turns["output_tokens"] > 0)
        rows = zip(with_tokens.tolist(), *(turns[name][with_tokens].tolist() for name in names), strict=True)
        firsts: list[int] = []
        for row, trajectory_id, ready_s, submitted_s, started_s, first_token_s, failed_s in rows:
            began_s = started_s if started_s >= 0 else submitted_s
            before = self._earlier.get((trajectory_id, ready_s))
            if before is None:
                before = _EarlierAttempts(submitted_s, first_token_s if first_token_s >= 0 else began_s)
                firsts.append(row)
            self._earlier[trajectory_id, ready_s] = _EarlierAttempts(
                before.first_submitted_s,
                before.first_token_s,
                before.submitted_s + failed_s - submitted_s,
                before.running_s + failed_s - began_s,
            )
        return firsts

    def times(self, turns: Any, ready_s: Floats) -> tuple[Waits, EngineTimes]:
        """Return the timings of finished turns, with and without the wait at the router.

        Both cover each turn's earlier failed attempts too, which must be added first.
        """
        found = Waits(*(turns[name] - ready_s for name in ("submitted_s", "started_s", "first_token_s")))
        queue_s, first_token_s, latency_s = (
            turns[name] - turns["submitted_s"] for name in ("started_s", "first_token_s", "finished_s")
        )
        engine = EngineTimes(queue_s, first_token_s, latency_s, np.zeros(len(ready_s), dtype=np.bool_))
        if not self._earlier:
            return found, engine
        for row, key in enumerate(zip(turns["trajectory_id"].tolist(), ready_s.tolist(), strict=True)):
            if earlier := self._earlier.pop(key, None):
                found.replica_s[row] = max(0.0, found.replica_s[row] - earlier.submitted_s)
                found.queue_s[row] = max(0.0, found.queue_s[row] - earlier.running_s)
                found.first_token_s[row] = earlier.first_token_s - key[1]
                engine.queue_s[row] += earlier.submitted_s - earlier.running_s
                engine.first_token_s[row] = earlier.first_token_s - earlier.first_submitted_s
                engine.latency_s[row] += earlier.submitted_s
                engine.is_continued[row] = True
        return found, engine


def waits_of(table: Any) -> Waits:
    """Return the wait times of the finished turns in a run's `turns` table, in row order."""
    is_done = (table["status"] == "finished").to_numpy()
    failed, done = ({name: table[name].to_numpy()[rows] for name in table} for rows in (~is_done, is_done))
    attempts = Attempts()
    attempts.add_failed(failed)
    waits, _ = attempts.times(done, done["ready_s"])
    return waits


def streamed_s(steps: Mapping[str, Any]) -> Any:
    """Return the seconds spent on each step's gradients before the step began (streaming training).

    The value is 0 for steps that did not record it.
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
