"""Compares the measured latency and throughput of an engine trace with the simulated ones.

For a trace that was cut at a deadline, the turns and tokens finished by then are compared too. Those counts
cannot exceed the recorded ones, so only makespan and throughput reveal a simulation that is too fast.
The makespan runs until the last recorded turn ends. Throughput divides the tokens by that time instead of by
the deadline, so it does not saturate.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from libra.workloads.table import Floats
from sim.validation.traces.client import Played
from sim.validation.traces.records import Trace

ERROR_KEYS: Final = (
    "output_tokens_per_s",
    "makespan_s",
    "mean_latency_s",
    "mean_ttft_s",
    "mean_tpot_s",
)
"""The metrics whose signed errors `validate --json` always reports."""

UNITS: Final[Mapping[str, str]] = {
    "makespan_s": "s",
    "output_tokens_per_s": "tokens/s",
    "mean_latency_s": "s",
    "p50_latency_s": "s",
    "p95_latency_s": "s",
    "mean_ttft_s": "s",
    "p50_ttft_s": "s",
    "mean_tpot_s": "s",
    "prefix_hit_tokens": "tokens",
    "turns_by_deadline": "turns",
    "tokens_by_deadline": "tokens",
}


@dataclass(frozen=True, slots=True)
class Score:
    """The measured and simulated metrics of a trace, by name, with NaN for those that do not apply."""

    measured: Mapping[str, float]
    simulated: Mapping[str, float]

    def error(self, name: str) -> float:
        """Return a metric's relative error (simulated / measured - 1), or NaN if it does not apply."""
        measured, simulated = self.measured.get(name, np.nan), self.simulated.get(name, np.nan)
        if measured == simulated:
            return 0.0
        return simulated / measured - 1.0 if measured else float("nan")


def score(trace: Trace, played: Played, deadline_s: float | None = None) -> Score:
    """Compute the measured and simulated metrics over all turns that the simulated engine completed.

    These are all turns of the trace, unless the engine rejected some.
    """
    ran = np.isfinite(played.latency_s)
    hits = trace.cached_tokens[ran]
    measured = _metrics(trace, trace.submit_s, trace.ttft_s, trace.latency_s, ran, deadline_s)
    simulated = _metrics(trace, played.submit_s, played.ttft_s, played.latency_s, ran, deadline_s)
    if (hits >= 0).all():
        measured["prefix_hit_tokens"] = float(hits.sum())
        simulated["prefix_hit_tokens"] = float(played.cached_tokens[ran].sum())
    return Score(measured, simulated)


def _metrics(
    trace: Trace,
    submit_s: Floats,
    ttft_s: Floats,
    latency_s: Floats,
    ran: np.ndarray,
    deadline_s: float | None,
) -> dict[str, float]:
    tokens = trace.output_tokens[ran]
    submit_s, ttft_s, latency_s = submit_s[ran], ttft_s[ran], latency_s[ran]
    if not len(tokens):
        return {}
    end_s = submit_s + latency_s
    span_s = float(end_s.max() - submit_s.min())
    several = tokens > 1
    tpot_s = (latency_s - ttft_s)[several] / (tokens[several] - 1)
    figures = {
        "makespan_s": span_s,
        "output_tokens_per_s": float(tokens.sum()) / span_s if span_s else float("nan"),
        "mean_latency_s": float(latency_s.mean()),
        "p50_latency_s": float(np.median(latency_s)),
        "p95_latency_s": float(np.quantile(latency_s, 0.95)),
        "mean_ttft_s": float(ttft_s.mean()),
        "p50_ttft_s": float(np.median(ttft_s)),
        "mean_tpot_s": float(tpot_s.mean()) if len(tpot_s) else float("nan"),
    }
    if deadline_s is not None:
        in_time = end_s - submit_s.min() <= deadline_s
        figures["turns_by_deadline"] = float(in_time.sum())
        figures["tokens_by_deadline"] = float(tokens[in_time].sum())
    return figures
