"""Tracks draft acceptance in speculative decoding, and estimates the resulting speedup.

Acceptance is measured. The speedup also uses predicted engine step times at the polled batch sizes, because a
run never generates the same rollouts without speculation.
"""

from collections import Counter
from collections.abc import Callable
from functools import cache
from typing import Any

from executor.engines.http.metrics import EngineMetrics
from libra.config.schema import ExperimentConfig
from libra.cost.serving.speculation import KEY, step_ratio

_NOTHING = EngineMetrics(0, 0, 0.0, 0, 0, 0, 0, 0)


class AcceptanceWatch:
    """A monitor of the acceptance and estimated speedup of speculative decoding.

    Args:
        warn: Called when the speedup falls below 1, and again after each further drop of 0.1.
    """

    def __init__(self, experiment: ExperimentConfig, warn: Callable[[str], None]) -> None:
        self._speculation, self._warn = experiment.heterogeneous_rollout.engine.speculation, warn
        self._cost = cache(lambda tp: experiment.rollout_costs(further=(tp,))[tp])
        self._usual_batch = experiment.max_concurrent_rollouts // len(
            experiment.heterogeneous_rollout.tp_list()
        )
        self._polled: dict[int, tuple[object, EngineMetrics]] = {}
        self._sums: Any = Counter()
        self._rows: list[tuple[int, dict[str, Any]]] = []
        self._warns_below = 1.0

    def on_metrics(self, replica_id: int, engine: object, tp: int, now: EngineMetrics) -> None:
        """Accumulate the change in a replica's draft counters since its last poll.

        Args:
            engine: Identifies the engine instance, because a restart resets the counters.
        """
        if not self._speculation.enabled:
            return
        owner, before = self._polled.get(replica_id, (None, _NOTHING))
        before = before if owner is engine else _NOTHING
        self._polled[replica_id] = engine, now
        sums, tokens = self._sums, now.generation_tokens - before.generation_tokens
        steps = tokens - (now.accepted_tokens - before.accepted_tokens)
        if tokens <= 0:
            return
        cost, running = self._cost(tp), [each.num_running for each in (before, now) if each.num_running]
        batch = sum(running) // len(running) if running else self._usual_batch
        batch = max(1, min(batch, len(cost.draft_steps) - 1))
        ratio, plain_s = step_ratio(cost, batch, self._speculation.acceptance.context_tokens)
        sums.update(tokens=tokens, steps=steps)
        sums.update(plain_s=tokens * plain_s / batch, drafting_s=steps * ratio * plain_s / batch)
        drafts, drafted = now.num_drafts - before.num_drafts, now.drafted_tokens - before.drafted_tokens
        earlier = dict(enumerate(before.accepted_by_position))
        for position, accepted in enumerate(now.accepted_by_position):
            # vLLM does not count the drafts that reach each position. Drafts between two polls have about
            # equal length.
            sums["drafted", position] += min(drafts, max(0, drafted - position * drafts))
            sums["accepted", position] += accepted - earlier.get(position, 0)

    def take(self, version: int) -> dict[str, Any]:
        """Return the speculation metrics since the previous call, as fields for `steps.jsonl`."""
        sums, self._sums = self._sums, Counter()
        if sums["steps"] <= 0:
            return {}
        positions = range(self._speculation.longest)
        row: dict[str, Any] = {
            "tokens_per_engine_step": sums["tokens"] / sums["steps"],
            "speculation_speedup": sums["plain_s"] / sums["drafting_s"],
            "drafts": {name: [sums[name, each] for each in positions] for name in ("drafted", "accepted")},
        }
        row["drafts"] |= {"method": self._speculation.method, "draft_model": self._speculation.draft_model}
        self._rows.append((version, row))
        if (speedup := row["speculation_speedup"]) < self._warns_below:
            self._warns_below = speedup - 0.1
            self._warn(
                f"warning: step {version}: speculation does not pay: at {row['tokens_per_engine_step']:.2f} tokens "
                f"per engine step, decoding has an estimated {speedup:.2f} times the plain speed; set "
                f"{KEY}.enabled to false and resume"
            )
        return row

    def summary(self) -> list[str]:
        """Return a summary line with the speculation metrics of this attempt's first and last steps."""
        ends = dict(self._rows[:1] + self._rows[-1:])
        parts = [
            f"{row['tokens_per_engine_step']:.2f} tokens per engine step at step {version} (an estimated "
            f"{row['speculation_speedup']:.2f} times the plain decoding speed)"
            for version, row in ends.items()
        ]
        return [f"speculation: {', '.join(parts)}"] if parts else []
