"""Fits, by simulation, the engine cost coefficients that depend on how requests interact.

`libra.cost.serving.fit` fits step times to isolated measurements. This module tunes the remaining
coefficients until the simulated engine matches a recorded trace, a request log, or measured steps that mix
prefill and decode.

Multi-turn traces are compared by aggregate metrics, because tiny timing differences soon reorder individual
turns. Totals over all turns are far less sensitive to such differences.

For a trace that was cut at a deadline, the turns and tokens finished by then are compared too. Those counts cannot
exceed the recorded ones, so only makespan and throughput reveal a simulation that is too fast. The makespan runs
until the last recorded turn ends. Throughput divides the tokens by that time instead of by the deadline, so it does
not saturate.

A simulated client submits the trace to one engine, and measures token latencies. An open-loop trace submits every
request at its recorded time. A closed-loop trace runs `concurrency` trajectories at once, in their recorded order,
and starts the next when one has ended and the wait recorded after its last turn has passed. Its first trajectories
keep their recorded start times, because a real client needs time to submit many prompts. Only turns of the same
trajectory share a cached prefix, since each prompt is assumed to extend the previous turn's.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final

import numpy as np
from scipy.optimize import (  # pyright: ignore[reportMissingTypeStubs]
    least_squares,  # pyright: ignore[reportUnknownVariableType]
    minimize,  # pyright: ignore[reportUnknownVariableType]
)

from libra.core.errors import UserError
from libra.core.ids import FailureKind
from libra.cost.serving.calibration import EngineSettings
from libra.cost.serving.fit import scaled
from libra.cost.serving.step_time import ReplicaCost
from libra.workloads.table import Floats, Ints
from sim.engine import make_engine
from sim.engine.base import CostTable, EngineCounters, Request
from sim.engine.clock import Clock, to_seconds, to_ticks
from sim.engine.spec import EngineSpec
from sim.validation.engine_traces import Trace

_WINDOW_S = 0.45
"""The length of the measurement window in seconds, as in the real benchmark (see its table's notes)."""

_HOST_SEQ_STEPS_S: Final = (2e-5, 1e-5, 5e-6)
"""The step sizes of the grid search for `host_per_seq_s`.

The first spans 0 to `_HOST_SEQ_MOST_S`, and the others refine the best point.
"""
_HOST_SEQ_MOST_S: Final = 4e-4

TRACE_FIGURES: Final = {
    "makespan_s": 1.0,
    "mean_latency_s": 1.0,
    "p50_latency_s": 1.0,
    "p95_latency_s": 1.0,
    "mean_tpot_s": 1.0,
    "mean_ttft_s": 0.5,
    "p50_ttft_s": 0.5,
}
"""The metrics that `fit_trace` matches, with the weight of each one's error."""

_KV_TRIES: Final = (0.9, 1.0, 1.1)
_BUSY_TRIES: Final = (0.5, 1.0, 1.5, 2.0, 3.0)
"""The multipliers on the initial `admission_per_seq_s` that `fit_trace` tries first."""

REQUEST_COEFFICIENTS: Final = (
    "decode_base_s",
    "decode_per_seq_s",
    "decode_per_context_token_s",
    "prefill_base_s",
    "prefill_per_token_s",
    "eager_host_s",
    "admission_s",
)
MIN_REQUESTS: Final = 20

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
class Played:
    """The simulated timings of each turn of a trace, with NaN for turns that were rejected or never ran.

    `counters` holds the engine's totals, such as steps and busy time.
    """

    submit_s: Floats
    ttft_s: Floats
    latency_s: Floats
    cached_tokens: Ints
    counters: EngineCounters


def play(trace: Trace, spec: EngineSpec, cost: CostTable, concurrency: int) -> Played:
    """Replay a trace on a simulated engine. `concurrency` is ignored for an open-loop trace."""
    prompt: list[int] = trace.prompt_tokens.tolist()
    output: list[int] = trace.output_tokens.tolist()
    wait_t = [to_ticks(wait_s) for wait_s in trace.wait_s.tolist()]
    first: list[int] = trace.first_turn.tolist()
    trajectory_of = np.repeat(np.arange(trace.num_trajectories), np.diff(trace.first_turn)).tolist()
    requests: list[Request | None] = [None] * len(prompt)
    at_once = trace.num_trajectories if trace.open_loop else min(concurrency, trace.num_trajectories)
    queue = deque(range(at_once, trace.num_trajectories))

    def submit(turn: int) -> None:
        request = requests[turn] = Request(turn, prompt[turn], output[turn], ((trajectory_of[turn], 0),))
        engine.submit(request)

    def on_end(request: Request, kind: FailureKind | None) -> None:
        turn = request.request_id
        following = turn + 1
        if following == first[trajectory_of[turn] + 1] or kind is not None:
            if not queue:
                return
            following = first[queue.popleft()]
        clock.call_later(wait_t[turn], lambda: submit(following))

    def seconds(ticks: list[int]) -> Floats:
        return np.array([to_seconds(t) if t >= 0 else np.nan for t in ticks])

    clock = Clock()
    engine = make_engine("skip", clock, 0, spec, cost, on_end)
    for turn in first[:at_once]:
        clock.call_later(to_ticks(float(trace.submit_s[turn])), lambda turn=turn: submit(turn))
    clock.run()
    engine.settle()
    known = [request if request is not None and request.end_t >= 0 else None for request in requests]
    submit_s = seconds([-1 if r is None else r.submitted_t for r in known])
    whole = [None if r is None or r.num_emitted < r.output_tokens else r for r in known]
    return Played(
        submit_s=submit_s,
        ttft_s=seconds([-1 if r is None else r.first_token_t for r in whole]) - submit_s,
        latency_s=seconds([-1 if r is None else r.end_t for r in whole]) - submit_s,
        cached_tokens=np.array([-1 if r is None else r.cached_tokens for r in whole]),
        counters=engine.counters,
    )


def mixed_step_s(
    spec: EngineSpec, cost: CostTable, batch: int, context_tokens: int, prefill_tokens: int
) -> float:
    """Simulate the mean engine step time while `batch` requests decode and prefills run back to back.

    The result is in seconds. No prefills run if `prefill_tokens` is 0.
    """
    new_chains = count(batch + 1)

    def prefill() -> None:
        engine.submit(Request(-2, prefill_tokens, 1, ((next(new_chains), 0),)))

    def on_end(request: Request, kind: FailureKind | None) -> None:
        if request.request_id == -2:
            prefill()

    clock = Clock()
    engine = make_engine("skip", clock, 0, spec, cost, on_end)
    # Load the contexts into the prefix cache, as the real benchmark did.
    for chain in range(batch):
        engine.submit(Request(-1, context_tokens, 1, ((chain, 0),)))
    clock.env.run()
    # Make the outputs long enough that no request finishes within the window, however fast the steps are.
    output = min(10_000, spec.max_model_len - context_tokens)
    for chain in range(batch):
        engine.submit(Request(chain, context_tokens, output, ((chain, 0),)))
    clock.env.run(until=clock.now + to_ticks(0.2))
    if prefill_tokens:
        prefill()
        clock.env.run(until=clock.now + to_ticks(0.1))
    counters = engine.counters
    engine.settle()
    steps, busy_t = counters.num_steps, counters.busy_t
    clock.env.run(until=clock.now + to_ticks(_WINDOW_S))
    engine.settle()
    # Use the time of whole steps. Dividing the window by its step count would be off by up to 5 %.
    return to_seconds(counters.busy_t - busy_t) / (counters.num_steps - steps)


def engine_spec(settings: EngineSettings) -> EngineSpec:
    """Convert a calibration's engine settings to the spec of a simulated engine."""
    return EngineSpec(
        max_num_seqs=settings.max_num_seqs,
        max_num_batched_tokens=settings.max_num_batched_tokens,
        max_model_len=settings.max_model_len,
        block_size=settings.block_size,
        num_blocks=settings.kv_capacity_tokens // settings.block_size,
        enable_prefix_caching=settings.enable_prefix_caching,
    )


def replay(trace: Trace, cost: ReplicaCost, settings: EngineSettings, concurrency: int) -> Played:
    """Replay a trace on a simulated engine. Raises UserError if a turn is too long for the engine."""
    spec = engine_spec(settings)
    longest = spec.longest_request
    tokens = trace.prompt_tokens + trace.output_tokens
    if (tokens > longest).any():
        turn = int(np.argmax(tokens > longest))
        raise UserError(
            f"{trace.path}: turn {turn + 1} in order of trajectories has {tokens[turn]:,} tokens, more than the "
            f"{longest:,} that the calibrated engine takes; calibrate with its max_model_len and KV capacity"
        )
    table = CostTable.from_cost(cost, settings.max_num_seqs)
    return play(trace, spec, table, concurrency)


def fit_host(
    rows: Sequence[tuple[int, int, int, float]], cost: ReplicaCost, settings: EngineSettings
) -> tuple[ReplicaCost, float]:
    """Fit the per-sequence host overhead (`host_per_seq_s`) to measured mixed prefill/decode steps.

    Each row is (batch size, context tokens, prefill tokens, seconds). Returns the cost and its mean absolute
    relative error.
    """
    for _, context, tokens, _ in rows:
        if max(context, tokens) + 1 >= settings.max_model_len:
            raise UserError(
                f"a mixed row of {max(context, tokens):,} tokens exceeds max_model_len {settings.max_model_len:,}; "
                "give the engine's own (--max-model-len)"
            )
    spec = engine_spec(settings)
    # The measurements use a freshly filled engine, whose KV blocks are not yet fragmented.
    fresh = replace(cost, dispersed_kv_factor=1.0)

    def errors(per_seq_s: float) -> Floats:
        table = CostTable.from_cost(replace(fresh, host_per_seq_s=per_seq_s), settings.max_num_seqs)
        predicted = [mixed_step_s(spec, table, batch, context, tokens) for batch, context, tokens, _ in rows]
        return np.array(predicted) / np.array([row[3] for row in rows]) - 1.0

    coarse, *finer = _HOST_SEQ_STEPS_S
    tried = {per_seq_s: errors(per_seq_s) for per_seq_s in np.arange(0.0, _HOST_SEQ_MOST_S, coarse).tolist()}

    def best() -> float:
        return min(tried, key=lambda per_seq_s: float((tried[per_seq_s] ** 2).sum()))

    for step in finer:
        for per_seq_s in (best() - step, best() + step):
            if per_seq_s >= 0.0:
                tried[per_seq_s] = errors(per_seq_s)
    return replace(cost, host_per_seq_s=best()), float(np.abs(tried[best()]).mean())


@dataclass(frozen=True, slots=True)
class TraceFit:
    """An engine cost model fitted to a trace, with its signed residual errors by metric."""

    cost: ReplicaCost
    errors: dict[str, float]


def fit_trace(trace: Trace, cost: ReplicaCost, settings: EngineSettings, concurrency: int) -> TraceFit:
    """Fit two engine costs that appear only under sustained load, by simulating a recorded trace.

    They are the slowdown from a fragmented KV cache (`dispersed_kv_factor`) and the admission delay per
    running sequence (`admission_per_seq_s`).
    """
    names = ("dispersed_kv_factor", "admission_per_seq_s")

    def errors(factors: Floats) -> dict[str, float]:
        candidate = scaled(cost, names, np.maximum(factors, 0.0))
        scored = score(trace, replay(trace, candidate, settings, concurrency))
        return {name: scored.error(name) for name in TRACE_FIGURES}

    def loss(factors: Floats) -> float:
        seen = errors(factors)
        return sum((weight * seen[name]) ** 2 for name, weight in TRACE_FIGURES.items())

    # The loss is not smooth, so search a grid first and then descend from its best point.
    first = min(((kv, busy) for kv in _KV_TRIES for busy in _BUSY_TRIES), key=lambda at: loss(np.array(at)))
    simplex = [first, (first[0] * 1.05, first[1]), (first[0], first[1] * 1.25)]
    found: Any = minimize(
        loss, first, method="Nelder-Mead", options={"initial_simplex": simplex, "maxfev": 70}
    )
    factors = np.maximum(found.x, 0.0)
    return TraceFit(scaled(cost, names, factors), errors(factors))


def fit_requests(
    trace: Trace,
    cost: ReplicaCost,
    settings: EngineSettings,
    use: Callable[[int], bool] = lambda index: True,
) -> TraceFit:
    """Fit engine step-time coefficients to the latencies in a request log that has no step timings.

    Args:
        use: Selects, by index, the requests to fit. The others are still simulated, since they load the
            engine.

    Raises:
        UserError: If fewer than `MIN_REQUESTS` are selected.
    """
    chosen = np.array([use(index) for index in range(len(trace.submit_s))])
    if chosen.sum() < MIN_REQUESTS:
        raise UserError(
            f"{trace.path}: {chosen.sum()} requests are too few to fit to ({MIN_REQUESTS} at least)"
        )

    def residuals(factors: Floats) -> Floats:
        played = replay(trace, scaled(cost, REQUEST_COEFFICIENTS, factors), settings, 1)
        latency = np.log(played.latency_s / trace.latency_s)
        ttft = np.log(np.maximum(played.ttft_s, 1e-3) / np.maximum(trace.ttft_s, 1e-3))
        return np.concatenate([latency[chosen], 0.3 * ttft[chosen], 0.5 * (factors - 1.0)])

    solved: Any = least_squares(
        residuals,
        np.ones(len(REQUEST_COEFFICIENTS)),
        bounds=(0.1, 10.0),
        diff_step=0.03,
        loss="soft_l1",
        max_nfev=25,
    )
    fitted = scaled(cost, REQUEST_COEFFICIENTS, solved.x)
    played = replay(trace, fitted, settings, 1)
    scored = score(trace, played)
    errors = {name: scored.error(name) for name in TRACE_FIGURES}
    if not chosen.all():
        rest = ~chosen
        errors["held_out_mean_latency_s"] = _mean_error(played.latency_s[rest], trace.latency_s[rest])
        errors["held_out_mean_ttft_s"] = _mean_error(played.ttft_s[rest], trace.ttft_s[rest])
    return TraceFit(fitted, errors)


def _mean_error(simulated: Floats, measured: Floats) -> float:
    return float(simulated.mean() / measured.mean()) - 1.0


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
