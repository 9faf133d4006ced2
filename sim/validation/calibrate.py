"""Fits an inference engine's cost model to measurement files, for `python -m sim calibrate`.

Each stage fits coefficients that the earlier ones left undetermined:

0. Requests with a cached prefix give the API front end's time per token (`libra.cost.serving.fit`).
1. Prefill and decode benchmarks give a fresh engine's step times (same module).
2. Steps that mix prefill and decode give the CPU time per sequence
   (`sim.validation.trace_fitting.fit_host`).
3. A multi-turn trace gives the slowdown from KV cache fragmentation and front-end load (`fit_trace`).

Alternatively, the step times are fitted to the latencies in a request log (`fit_requests`).

Without data for stages 2 and 3, `engine_from` can supply those coefficients from another model's calibration
on the same engine and GPU. `transfer` extrapolates a calibration to another GPU, only on request.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from libra.config.install_paths import manual_page
from libra.core.errors import UserError
from libra.cost.hardware import Gpu, Model, find_gpu, find_model, kv_capacity_tokens, require_tp
from libra.cost.serving.analytic import SHARES, UNFITTED_SHARES, analytic_cost
from libra.cost.serving.calibration import COEFFICIENTS, Calibration, EngineSettings, Provenance
from libra.cost.serving.fit import (
    GRID_COLUMNS,
    MIXED_COLUMNS,
    TRACE_COLUMNS,
    Points,
    fit_points,
    front_end_per_token_s,
    kind_of,
    read_points,
)
from libra.cost.serving.step_time import ReplicaCost, captured_tokens
from libra.record.manifest import file_sha256
from libra.system.tables.reader import read_table
from sim.validation.engine_traces import REQUEST_COLUMNS, read_request_log, read_turn_trace
from sim.validation.trace_fitting import REQUEST_COEFFICIENTS, fit_host, fit_requests, fit_trace

ENGINE_WIDE: Final = (
    "host_per_seq_s",
    "admission_s",
    "admission_per_seq_s",
    "dispersed_kv_factor",
    "admission_per_token_s",
)
"""The cost coefficients that depend on the engine, host and GPU rather than on the model."""

_FACTS: Final = ("model", "tp", "quantity", "value")

MAX_ROUNDS: Final = 3
"""The maximum number of times to alternate between fitting the mixed prefill/decode steps and the trace."""


@dataclass(frozen=True, slots=True)
class Target:
    """The GPU, model and engine configuration to calibrate.

    If `kv_capacity_tokens` is 0, the measured capacity is used, or else the analytic memory model's.
    """

    gpu: str
    model: str
    tp: int
    engine: str
    engine_version: str
    date: str
    dtype: str = "bfloat16"
    max_num_seqs: int = 256
    max_num_batched_tokens: int = 2048
    block_size: int = 16
    max_model_len: int = 40960
    capture_tokens: int = 0
    async_scheduling: bool = True
    kv_capacity_tokens: int = 0


@dataclass(slots=True)
class _Files:
    points: Points = field(default_factory=Points)
    traces: list[Path] = field(default_factory=list[Path])
    requests: list[Path] = field(default_factory=list[Path])
    kv_capacity_tokens: int = 0


def calibrate(
    files: Sequence[Path],
    target: Target,
    *,
    concurrency: int = 0,
    engine_from: Calibration | None = None,
    use: Callable[[int], bool] = lambda index: True,
) -> Calibration:
    """Fit an inference engine's cost coefficients to the measurement files.

    Args:
        concurrency: The number of concurrent trajectories in the trace file.
        use: Selects, by index, which requests of a request log to fit.

    Raises:
        UserError: For unknown or incompatible files, several traces, too few points, or an `engine_from` of
            another engine.
    """
    gpu = find_gpu(target.gpu)
    target = replace(target, gpu=gpu.name)  # Store the GPU's name, not the path of its spec file.
    found = _classify_files(files, target)
    model = find_model(target.model)
    require_tp(model, target.tp)
    settings = _settings(target, gpu, model, found)
    start = replace(
        analytic_cost(gpu, model, target.tp, settings.kv_capacity_tokens, UNFITTED_SHARES),
        capture_tokens=settings.capture_tokens,
        async_scheduling=settings.async_scheduling,
        blocking_launch=settings.blocking_launch,
    )
    notes = ["prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted"]
    if engine_from is not None:
        engine_from.require(
            gpu=target.gpu, engine=target.engine, engine_version=target.engine_version, dtype=target.dtype
        )
        start = _copy_engine_coefficients(start, engine_from.cost, model)
    per_token_s = front_end_per_token_s(found.points.warm, start)
    if per_token_s is not None:
        start = replace(start, admission_per_token_s=per_token_s)
        notes.append("admission_per_token_s: the slope of the warm prefix rows, which no other fit uses")
    if found.requests:
        cost, fitted, errors = _from_requests(found, target, start, settings, use)
    else:
        cost, fitted, errors = _from_points(found, start, settings, concurrency)
    if engine_from is not None:
        own = fitted if per_token_s is None else (*fitted, "admission_per_token_s")
        wide = [
            name for name in ENGINE_WIDE if name not in own and getattr(cost, name) == getattr(start, name)
        ]
        notes.append(f"{', '.join(wide)}: from the calibration of {engine_from.stamp}")
    if target.kv_capacity_tokens == found.kv_capacity_tokens == 0:
        notes.append("kv_capacity_tokens: computed, not measured")
    stamp = Provenance(
        gpu=target.gpu,
        model=target.model,
        tp=target.tp,
        dtype=target.dtype,
        engine=target.engine,
        engine_version=target.engine_version,
        method="measured",
        date=target.date,
        data={path.name: file_sha256(path) for path in files},
        development_trace=found.traces[0].name if found.traces else "",
        engine_from=str(engine_from.stamp) if engine_from else "",
    )
    return Calibration(stamp, settings, replace(cost, source=str(stamp)), fitted, errors, tuple(notes))


def transfer(calibration: Calibration, gpu: str, date: str) -> Calibration:
    """Extrapolate a calibration to another GPU, without measurements.

    Each coefficient is scaled by the ratio that the analytic cost model predicts between the two GPUs.
    """
    source = calibration.stamp
    if gpu == source.gpu:
        raise UserError(f"{calibration.path}: is calibrated for {gpu} already; give another --gpu")
    model, other = find_model(source.model), find_gpu(gpu)
    capacity = kv_capacity_tokens(other, model, source.tp)
    old = analytic_cost(find_gpu(source.gpu), model, source.tp, calibration.settings.kv_capacity_tokens)
    new = analytic_cost(other, model, source.tp, capacity)
    ratio = {name: _ratio(getattr(new, name), getattr(old, name)) for name in COEFFICIENTS}
    cost = replace(
        calibration.cost,
        gpu=other.name,
        kv_capacity_tokens=capacity,
        **{name: getattr(calibration.cost, name) * ratio[name] for name in COEFFICIENTS},
    )
    stamp = replace(source, gpu=other.name, method="transferred", date=date)
    return Calibration(
        stamp,
        replace(calibration.settings, kv_capacity_tokens=capacity),
        replace(cost, source=str(stamp)),
        calibration.fitted,
        {},
        (f"transferred from {source} by the analytic ratio of each coefficient; no data of {gpu}",),
    )


def _ratio(new: float, old: float) -> float:
    return new / old if old else 1.0


def _classify_files(files: Sequence[Path], target: Target) -> _Files:
    """Classify the measurement files by their columns."""
    found = _Files()
    for path in files:
        if [other.name for other in files].count(path.name) > 1:
            raise UserError(
                f"{path}: two files of this name; rename one, since the calibration records files by name"
            )
        table = read_table(path, (*GRID_COLUMNS, *MIXED_COLUMNS, *TRACE_COLUMNS, *REQUEST_COLUMNS, *_FACTS))
        columns = table.columns
        if kind_of(columns) != "other":
            found.points = found.points + read_points(path)
        elif table.has(*TRACE_COLUMNS):
            found.traces.append(path)
        elif table.has(*REQUEST_COLUMNS):
            found.requests.append(path)
        elif table.has(*_FACTS):
            found.kv_capacity_tokens = _kv_capacity(path, target) or found.kv_capacity_tokens
        else:
            raise UserError(
                f"{table.header_place}: neither points, a trace, a log of requests nor engine facts (columns: "
                f"{', '.join(columns)}); {manual_page('reference/costs')} has the formats"
            )
    if len(found.traces) > 1:
        raise UserError(
            f"{found.traces[1]}: a second trace; fit to one and keep the others to validate on (sim validate --trace)"
        )
    if found.requests and (found.traces or found.points != Points() or len(found.requests) > 1):
        raise UserError(
            f"{found.requests[0]}: a log of requests is fitted by itself; leave the other files out"
        )
    if not found.requests and not found.points.decode:
        raise UserError("no decode points among the files; give a grid, or a log of requests")
    return found


def _kv_capacity(path: Path, target: Target) -> int:
    """Return the measured `kv_cache_tokens` for the target's model and TP size, or 0 if the file lacks it."""
    table = read_table(path, _FACTS)
    rows = zip(
        table.text("model"), table.columns["tp"], table.text("quantity"), table.text("value"), strict=True
    )
    for row, (model, tp, quantity, value) in enumerate(rows):
        if (model.lower(), tp, quantity) == (target.model.lower(), str(target.tp), "kv_cache_tokens"):
            if not value.isdecimal():
                raise table.error(row, "value", f"{value!r} is not a number of tokens; correct it")
            return int(value)
    return 0


def _settings(target: Target, gpu: Gpu, model: Model, found: _Files) -> EngineSettings:
    capacity = target.kv_capacity_tokens or found.kv_capacity_tokens
    if not capacity:
        capacity = kv_capacity_tokens(gpu, model, target.tp)
    if capacity < target.block_size or target.max_num_batched_tokens < target.max_num_seqs:
        raise UserError(
            f"{capacity} KV tokens in blocks of {target.block_size}, {target.max_num_batched_tokens} batched "
            f"tokens for {target.max_num_seqs} sequences: these engine settings are invalid; correct "
            "--kv-capacity-tokens, --block-size or --max-num-batched-tokens"
        )
    return EngineSettings(
        max_num_seqs=target.max_num_seqs,
        max_num_batched_tokens=target.max_num_batched_tokens,
        block_size=target.block_size,
        kv_capacity_tokens=capacity,
        max_model_len=target.max_model_len,
        capture_tokens=target.capture_tokens or captured_tokens(target.max_num_seqs),
        async_scheduling=target.async_scheduling,
        # Above TP 1, worker processes launch the steps. A log of requests does not measure how long a launch takes.
        blocking_launch=target.async_scheduling and target.tp == 1 and not found.requests,
    )


def _copy_engine_coefficients(start: ReplicaCost, known: ReplicaCost, model: Model) -> ReplicaCost:
    """Return `start` with the model-independent coefficients of `known`, another model's calibration.

    CPU launch times are scaled by the number of layers, and the CPU time per sequence is adjusted for the TP
    size.
    """
    layers = model.num_layers / find_model(known.model).num_layers
    host_share_ratio = SHARES.process_share(start.tp) / SHARES.process_share(known.tp)
    return replace(
        start,
        graph_host_s=known.graph_host_s * layers,
        eager_host_s=known.eager_host_s * layers,
        **{
            name: getattr(known, name) * (host_share_ratio if name == "host_per_seq_s" else 1.0)
            for name in ENGINE_WIDE
        },
    )


def _from_points(
    found: _Files, start: ReplicaCost, settings: EngineSettings, concurrency: int
) -> tuple[ReplicaCost, tuple[str, ...], dict[str, float]]:
    fit = fit_points(found.points, start, settings.max_num_batched_tokens)
    cost, fitted, errors = fit.cost, fit.fitted, dict(fit.errors)
    if found.points.mixed:
        cost, errors["mixed_mean"] = fit_host(found.points.mixed, cost, settings)
        fitted = (*fitted, "host_per_seq_s")
    if found.traces:
        if concurrency < 1:
            raise UserError(
                f"{found.traces[0]}: the number of concurrent trajectories is unknown; give --concurrency"
            )
        trace = read_turn_trace(found.traces[0])
        trace_fit = fit_trace(trace, cost, settings, concurrency)
        # The trace has corrected the front-end costs that the mixed-step fit assumed, so refit until both
        # agree.
        for _ in range(MAX_ROUNDS if found.points.mixed else 0):
            cost, errors["mixed_mean"] = fit_host(found.points.mixed, trace_fit.cost, settings)
            if cost.host_per_seq_s == trace_fit.cost.host_per_seq_s:
                break
            trace_fit = fit_trace(trace, cost, settings, concurrency)
        cost = trace_fit.cost
        fitted = (*fitted, "admission_per_seq_s", "dispersed_kv_factor")
        errors |= {f"trace_{name}": error for name, error in trace_fit.errors.items()}
    return cost, fitted, errors


def _from_requests(
    found: _Files, target: Target, start: ReplicaCost, settings: EngineSettings, use: Callable[[int], bool]
) -> tuple[ReplicaCost, tuple[str, ...], dict[str, float]]:
    trace = read_request_log(found.requests[0], target.gpu, target.model, target.tp)
    # Single-turn requests turn over too quickly to fragment the KV cache measurably.
    fit = fit_requests(trace, replace(start, dispersed_kv_factor=1.0, admission_per_seq_s=0.0), settings, use)
    return fit.cost, REQUEST_COEFFICIENTS, {f"requests_{name}": error for name, error in fit.errors.items()}
