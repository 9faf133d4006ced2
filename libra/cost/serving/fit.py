"""Fitting of the `ReplicaCost` coefficients to engine step times measured in CSV files.

The fits minimize the relative error, so a 3 ms step counts as much as a 50 ms step. Decoding uses non-negative least
squares, and prefill a robust nonlinear fit. A coefficient that the data does not determine keeps its analytic value.
Errors are reported in-sample and leave-one-out.

The grid format has the columns kind, batch, prompt_tokens, output_tokens, value_s and aux1:

- `prefill` rows give one prompt's time to first token on an idle engine (the median in value_s, the minimum
  in aux1).
- `decode` rows give the steady-state seconds per output token of `batch` equal requests. A row is skipped if
  value_s is -1, which means that the full batch never ran together.

The mixed format has the columns kind, batch, context_tokens, param and value_s:

- `prefill_alone` rows are like `prefill` rows, with `param` prompt tokens.
- `decode` rows have `param` output tokens.
- `mixed` rows give the mean step time while `batch` requests decode at `context_tokens` and prefills of
  `param` tokens run one after another.
- `warm_prefix_*` rows give the time to first token of `param` new tokens after a cached prefix of
  `context_tokens`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from scipy.optimize import (  # pyright: ignore[reportMissingTypeStubs]
    least_squares,  # pyright: ignore[reportUnknownVariableType]
    nnls,  # pyright: ignore[reportUnknownVariableType]
)

from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from libra.system.tables.reader import read_table
from libra.system.tables.table import Table

GRID_COLUMNS: Final = ("kind", "batch", "prompt_tokens", "output_tokens", "value_s", "aux1")
MIXED_COLUMNS: Final = ("kind", "batch", "context_tokens", "param", "value_s")
TRACE_COLUMNS: Final = (
    "trajectory_id",
    "turn",
    "submit_s",
    "prompt_tokens",
    "output_tokens",
    "cached_tokens",
    "ttft_s",
    "latency_s",
    "tool_latency_s",
)
"""The columns of a multi-turn trace, which `benchmarks.gpu` writes and `sim.validation.engine_traces` reads."""
NOISY_SHARE: Final = 1.15
"""The ratio of median to minimum time above which a prefill measurement is noisy, and its minimum is used."""

UNMEASURED_S: Final = -1.0
"""The placeholder for a time that was not measured. Such rows are skipped."""


@dataclass(frozen=True, slots=True)
class Points:
    """Measured engine timings, grouped by kind of benchmark.

    Attributes:
        decode: Tuples of (batch size, total context tokens, seconds).
        prefill: Tuples of (prompt tokens, seconds).
        mixed: Tuples of (batch size, context tokens per sequence, prefill tokens, seconds).
        warm: Tuples of (cached tokens, new tokens, seconds).
    """

    decode: list[tuple[int, float, float]] = field(default_factory=list[tuple[int, float, float]])
    prefill: list[tuple[int, float]] = field(default_factory=list[tuple[int, float]])
    mixed: list[tuple[int, int, int, float]] = field(default_factory=list[tuple[int, int, int, float]])
    warm: list[tuple[int, int, float]] = field(default_factory=list[tuple[int, int, float]])

    def __add__(self, other: "Points") -> "Points":
        return Points(
            self.decode + other.decode,
            self.prefill + other.prefill,
            self.mixed + other.mixed,
            self.warm + other.warm,
        )


def kind_of(columns: Mapping[str, Sequence[str]]) -> str:
    """Identify a benchmark CSV file's format from its columns.

    Return `grid` for separate prefill and decode timings, `mixed` for timings that include steps with both,
    or else `other`.
    """
    if all(name in columns for name in GRID_COLUMNS):
        return "grid"
    return "mixed" if all(name in columns for name in MIXED_COLUMNS) else "other"


def read_points(path: Path) -> Points:
    """Read engine timings from a benchmark CSV file, raising `UserError` if its format is unknown or invalid."""
    table = read_table(path, (*GRID_COLUMNS, *MIXED_COLUMNS))
    kind = kind_of(table.columns)
    if kind == "other":
        raise UserError(
            f"{table.header_place}: neither a grid ({', '.join(GRID_COLUMNS)}) nor a mixed table "
            f"({', '.join(MIXED_COLUMNS)}); rename the columns"
        )
    return _read_grid_points(table) if kind == "grid" else _read_mixed_points(table)


def _read_grid_points(table: Table) -> Points:
    _check_kinds(table, ("decode", "prefill", "prefill_batch"))
    kinds = table.text("kind")
    batch, prompt = table.ints("batch", minimum=1), table.ints("prompt_tokens", minimum=1)
    output = table.ints("output_tokens", minimum=1)
    value = table.floats("value_s", required=True, minimum=UNMEASURED_S)
    least = table.floats("aux1", required=False, minimum=UNMEASURED_S)
    points = Points()
    for row, kind in enumerate(kinds):
        count, tokens, seconds = int(batch[row]), int(prompt[row]), float(value[row])
        if not _is_measured(table, row, seconds):
            continue
        if kind == "decode":
            # Contexts grow during decoding, so the mean context is the prompt plus half of the output.
            points.decode.append((count, count * (tokens + float(output[row]) / 2), seconds))
        elif kind == "prefill":
            low = float(least[row])
            points.prefill.append((tokens, low if low > 0 and seconds > NOISY_SHARE * low else seconds))
    return points


def _check_kinds(table: Table, known: tuple[str, ...]) -> None:
    """Raise `UserError` at the first row whose kind is not in `known`. Entries ending in `_` are prefixes."""
    for row, kind in enumerate(table.text("kind")):
        if not any(kind == each or (each.endswith("_") and kind.startswith(each)) for each in known):
            raise table.error(
                row, "kind", f"{kind!r} is none of {', '.join(known)}; correct it or remove the row"
            )


def _is_measured(table: Table, row: int, seconds: float) -> bool:
    """Return whether a row has a positive time rather than -1 (not measured). Other values raise `UserError`."""
    if seconds > 0:
        return True
    if seconds == UNMEASURED_S:
        return False
    raise table.error(
        row, "value_s", f"{seconds:g} is not a valid time; give seconds above 0, or -1 for not measured"
    )


def _read_mixed_points(table: Table) -> Points:
    _check_kinds(table, ("decode", "prefill_alone", "mixed", "warm_prefix_"))
    kinds = table.text("kind")
    batch, param = table.ints("batch", minimum=1), table.ints("param")
    context = table.floats("context_tokens", required=True)
    value = table.floats("value_s", required=True, minimum=UNMEASURED_S)
    points = Points()
    for row, kind in enumerate(kinds):
        count = int(batch[row])
        tokens = int(param[row])
        each = float(context[row])
        seconds = float(value[row])
        if not _is_measured(table, row, seconds):
            continue
        if kind == "decode":
            points.decode.append((count, count * (each + tokens / 2), seconds))
        elif kind == "prefill_alone":
            points.prefill.append((tokens, seconds))
        elif kind == "mixed" and tokens:
            points.mixed.append((count, round(each), tokens, seconds))
        elif kind == "mixed":
            points.decode.append((count, count * each, seconds))
        else:
            points.warm.append((round(each), tokens, seconds))
    return points


PRIOR_WEIGHT: Final = 0.05
"""The weight that pulls prefill coefficients toward their initial values, which settles those that the data does not
determine. Doubling a coefficient costs as much as a 5 % error on one point.
"""

MAX_LEFT_OUT: Final = 40
"""The maximum number of evenly spaced points in leave-one-out validation."""

COLLINEAR: Final = 1e-6
"""The singular value below which feature columns, each scaled to 1, count as linearly dependent."""

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Fit:
    """Fitted non-negative coefficients, and each point's relative error (predicted / measured - 1)."""

    coefficients: tuple[float, ...]
    errors: tuple[float, ...]

    @property
    def mean_error(self) -> float:
        """Mean absolute relative error."""
        return float(np.abs(self.errors).mean())


@dataclass(frozen=True, slots=True)
class PointFit:
    """The result of fitting a step-time model to measured timings.

    Attributes:
        fitted: The names of the coefficients that the data determined.
        errors: The relative errors of the fit, as fractions, by name.
    """

    cost: ReplicaCost
    fitted: tuple[str, ...]
    errors: Mapping[str, float] = field(default_factory=dict[str, float])


def fit_relative(features: Floats, seconds: Floats, known_s: Floats | None = None) -> Fit:
    """Fit non-negative linear coefficients by least squares on the relative error.

    This minimizes sum((features @ x + known_s - seconds)^2 / seconds^2) over x >= 0.

    Args:
        features: An (n, k) matrix.
        seconds: The n measured times.
        known_s: The part of each time that is already known.

    Raises:
        UserError: If there are fewer points than coefficients, or a time is not positive.
    """
    if len(seconds) < features.shape[1]:
        raise UserError(
            f"{len(seconds)} points cannot determine {features.shape[1]} coefficients; measure more"
        )
    _require_times(seconds)
    known = np.zeros_like(seconds) if known_s is None else known_s
    rows = features / seconds[:, None]
    scale = rows.max(axis=0)
    scale[scale == 0.0] = 1.0
    solved: tuple[Floats, object] = nnls(rows / scale, 1.0 - known / seconds)  # pyright: ignore[reportUnknownVariableType]
    coefficients = solved[0] / scale
    errors = rows @ coefficients + known / seconds - 1.0
    return Fit(tuple(coefficients.tolist()), tuple(errors.tolist()))


def _require_times(seconds: Floats) -> None:
    if not np.all(seconds > 0):
        raise UserError("a step time is zero, negative or nan; leave that row out of the fit")


def fit_points(points: Points, start: ReplicaCost, chunk_tokens: int) -> PointFit:
    """Fit the decode and then the prefill coefficients to measured timings, starting from `start`.

    Prompts are prefilled in chunks of `chunk_tokens`. Too few points raise `UserError`.
    """
    decode = _fit_decode(points.decode, start)
    prefill = _fit_prefill(points.prefill, decode.cost, chunk_tokens)
    return PointFit(prefill.cost, decode.fitted + prefill.fitted, {**decode.errors, **prefill.errors})


def front_end_per_token_s(rows: Sequence[tuple[int, int, float]], cost: ReplicaCost) -> float | None:
    """Estimate the CPU time per prompt token that an engine spends on a request before scheduling it.

    The estimate is how fast the time to first token grows with a cached prefix, minus the growth of the
    prefill step itself. Uncached prompts would not do, because their CPU and GPU times grow together.

    Args:
        rows: Tuples of (cached tokens, new tokens, seconds to first token).

    Returns:
        The seconds per token, or None if the rows have fewer than two prefix lengths.
    """
    if len({cached for cached, _, _ in rows}) < 2:
        return None
    step_s = np.array(
        [
            max(cost.host_s(new, 1), cost.prefill_gpu_s(0, 0, new, new * (cached + new / 2)))
            for cached, new, _ in rows
        ]
    )
    features = np.array([[1.0, cached + new] for cached, new, _ in rows])
    seconds = np.array([row[2] for row in rows])
    return fit_relative(features, seconds, step_s - step_s.min()).coefficients[1]


_DECODE: Final = ("decode_base_s", "decode_per_seq_s", "decode_per_context_token_s")


def _fit_decode(rows: Sequence[tuple[int, float, float]], start: ReplicaCost) -> PointFit:
    """Fit a decode step's fixed, per-sequence and per-context-token times."""
    if len(rows) < 4:
        raise UserError(
            f"{len(rows)} decode points cannot determine 3 coefficients and show an error; measure more"
        )
    all_features = np.array(
        [[1.0, start.padded(count), context] for count, context, _ in rows], dtype=np.float64
    )
    seconds = np.array([row[2] for row in rows], dtype=np.float64)
    _require_times(seconds)
    experts_s = np.array([start.experts_read_s(row[0]) for row in rows], dtype=np.float64)
    starts = np.array([getattr(start, name) for name in _DECODE])

    def solve(columns: list[int]) -> tuple[Floats, Floats, Fit]:
        others = [column for column in range(len(_DECODE)) if column not in columns]
        # Leave at least a tenth of each time to fit, even if the known terms would explain all of it.
        known = np.minimum(experts_s + all_features[:, others] @ starts[others], 0.9 * seconds)
        features = all_features[:, columns]
        return features, known, fit_relative(features, seconds, known)

    fitted_columns = _independent_columns(all_features)
    features, known, fit = solve(fitted_columns)
    # A zero is a negative value clipped by the fit: the data cannot separate that term from noise.
    while 0.0 in fit.coefficients:
        fitted_columns = [
            column for column, value in zip(fitted_columns, fit.coefficients, strict=True) if value
        ]
        features, known, fit = solve(fitted_columns)

    def without(index: int) -> float:
        kept = np.arange(len(seconds)) != index
        other = fit_relative(features[kept], seconds[kept], known[kept])
        return (
            float(features[index] @ np.array(other.coefficients) + known[index]) / float(seconds[index]) - 1.0
        )

    names = tuple(_DECODE[column] for column in fitted_columns)
    cost = replace(start, **dict(zip(names, fit.coefficients, strict=True)))
    errors = {
        "decode_mean": fit.mean_error,
        "decode_max": float(np.abs(fit.errors).max()),
        "decode_leave_one_out_mean": left_out(without, len(rows)),
    }
    return PointFit(cost, names, errors)


def _independent_columns(features: Floats) -> list[int]:
    """Return the indices of the columns that are linearly independent of earlier columns.

    Only their coefficients can be fitted. For example, timings at a single batch size cannot separate the
    per-sequence time from the fixed time, so only the fixed time is fitted.
    """
    kept_columns: list[int] = []
    scale = np.abs(features).max(axis=0)
    scale[scale == 0.0] = 1.0
    for column in range(features.shape[1]):
        tried = [*kept_columns, column]
        if np.linalg.matrix_rank((features / scale)[:, tried], tol=COLLINEAR) == len(tried):
            kept_columns = tried
    return kept_columns


_PREFILL: Final = ("prefill_base_s", "prefill_per_token_s", "graph_host_s", "eager_host_s")


def _fit_prefill(rows: Sequence[tuple[int, float]], start: ReplicaCost, chunk_tokens: int) -> PointFit:
    """Fit prefill's fixed and per-token times, and the host's launch times with and without CUDA graphs.

    Attention keeps its initial coefficient, which follows from its FLOPs.
    """
    if len(rows) < len(_PREFILL):
        raise UserError(
            f"{len(rows)} prefill points cannot determine {len(_PREFILL)} coefficients; measure more"
        )
    _require_times(np.array([seconds for _, seconds in rows], dtype=np.float64))

    def error(cost: ReplicaCost, tokens: int, seconds: float) -> float:
        return cost.prompt_s(tokens, chunk_tokens) / seconds - 1.0

    def solve(kept: Sequence[tuple[int, float]]) -> ReplicaCost:
        def residuals(factors: Floats) -> Floats:
            cost = scaled(start, _PREFILL, factors)
            seen = [error(cost, *row) for row in kept]
            return np.array([*seen, *(PRIOR_WEIGHT * (factors - 1.0))])

        def descend(factors: Floats) -> Any:
            return cast(
                Any, least_squares(residuals, factors, bounds=(0.02, 20.0), loss="soft_l1", f_scale=0.1)
            )

        # Also start from higher host times, because a host time too low to affect any point has no gradient.
        # And start from a lower fixed GPU time, which could otherwise grow until it hides a host time.
        starts = ((1.0, 1.0), (1.0, 3.0), (0.5, 1.0))
        tries = [descend(np.array([base, 1.0, levels, levels])) for base, levels in starts]
        factors: Floats = min(tries, key=lambda each: float(each.cost)).x
        return scaled(start, _PREFILL, factors)

    cost = solve(rows)
    errors = [error(cost, *row) for row in rows]

    def without(index: int) -> float:
        return error(solve([row for at, row in enumerate(rows) if at != index]), *rows[index])

    return PointFit(
        cost,
        tuple(name for name in _PREFILL if _affects_predictions(name, rows, cost, chunk_tokens)),
        {
            "prefill_mean": float(np.abs(errors).mean()),
            "prefill_max": float(np.abs(errors).max()),
            "prefill_leave_one_out_mean": left_out(without, len(rows)),
        },
    )


def _affects_predictions(
    name: str, rows: Sequence[tuple[int, float]], cost: ReplicaCost, chunk_tokens: int
) -> bool:
    """Return whether raising a coefficient by 10 % noticeably changes the prediction for any point."""
    more = scaled(cost, (name,), np.array([1.1]))
    return any(
        more.prompt_s(tokens, chunk_tokens) > 1.002 * cost.prompt_s(tokens, chunk_tokens)
        for tokens, _ in rows
    )


def scaled(cost: ReplicaCost, names: Sequence[str], factors: Floats) -> ReplicaCost:
    """Return a copy of `cost` with each named coefficient multiplied by its factor."""
    return replace(
        cost,
        **{name: getattr(cost, name) * float(factor) for name, factor in zip(names, factors, strict=True)},
    )


def left_out(error_without: Callable[[int], float], count: int) -> float:
    """Return the mean absolute leave-one-out error over up to `MAX_LEFT_OUT` of `count` points.

    Args:
        error_without: Returns the error at point i of a fit that excludes point i.
    """
    chosen = np.unique(np.linspace(0, count - 1, min(count, MAX_LEFT_OUT)).astype(int))
    return float(np.mean([abs(error_without(int(index))) for index in chosen]))
