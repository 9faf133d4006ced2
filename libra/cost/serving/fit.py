"""Reads measured step times from CSV and fits the coefficients of `ReplicaCost` to them.

The fit is non-negative least squares on the relative error, so a 3 ms step counts as much as a 50 ms one. A
coefficient that the data does not determine keeps its analytic value. Errors are reported in-sample and
leave-one-out. There are two CSV formats.

grid: kind, batch, prompt_tokens, output_tokens, value_s, aux1: `prefill` rows are the time to first token of one
prompt on an idle engine (value_s the median, aux1 the least), `decode` rows the steady seconds per output token of
`batch` equal requests (value_s; -1 where the batch never ran whole: the row is left out). mixed: kind, batch,
context_tokens, param, value_s: `prefill_alone` as prefill (param tokens), `decode` rows with param output tokens,
`mixed` rows the mean step time while `batch` requests decode at `context_tokens` and single prefills of `param`
tokens follow one another, `warm_prefix_*` rows the time to first token of `param` new tokens after a cached prefix of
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
"""Of a recorded multi-turn trace: what `benchmarks.gpu` writes and `sim.validation.traces` reads."""
NOISY_SHARE: Final = 1.15
"""A prefill whose median lies further than this above its least run was disturbed: its least run counts."""

UNMEASURED_S: Final = -1.0
"""What stands for a time that was not measured: such a row is left out."""


@dataclass(frozen=True, slots=True)
class Points:
    """decode: (batch, context tokens in all, s). prefill: (prompt tokens, s). mixed: (batch, context tokens of each,
    prefill tokens, s). warm: (cached tokens, new tokens, s).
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
    """`grid`, `mixed` or `other`, by the columns."""
    if all(name in columns for name in GRID_COLUMNS):
        return "grid"
    return "mixed" if all(name in columns for name in MIXED_COLUMNS) else "other"


def read_points(path: Path) -> Points:
    """Points of a file of either form. Raises UserError for anything else."""
    table = read_table(path, (*GRID_COLUMNS, *MIXED_COLUMNS))
    kind = kind_of(table.columns)
    if kind == "other":
        raise UserError(
            f"{table.header_place}: neither a grid ({', '.join(GRID_COLUMNS)}) nor a mixed table "
            f"({', '.join(MIXED_COLUMNS)}); rename the columns"
        )
    return _grid(table) if kind == "grid" else _mixed(table)


def _grid(table: Table) -> Points:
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
            # Contexts grow while the tokens come: the mean is the prompt and half of them.
            points.decode.append((count, count * (tokens + float(output[row]) / 2), seconds))
        elif kind == "prefill":
            low = float(least[row])
            points.prefill.append((tokens, low if low > 0 and seconds > NOISY_SHARE * low else seconds))
    return points


def _check_kinds(table: Table, known: tuple[str, ...]) -> None:
    """UserError at the first row whose kind is none of these (or begins with one that ends in `_`)."""
    for row, kind in enumerate(table.text("kind")):
        if not any(kind == each or (each.endswith("_") and kind.startswith(each)) for each in known):
            raise table.error(
                row, "kind", f"{kind!r} is none of {', '.join(known)}; correct it or remove the row"
            )


def _is_measured(table: Table, row: int, seconds: float) -> bool:
    """Whether a row holds a time; UserError for what is neither a time nor `UNMEASURED_S`."""
    if seconds > 0:
        return True
    if seconds == UNMEASURED_S:
        return False
    raise table.error(
        row, "value_s", f"{seconds:g} is not a valid time; give seconds above 0, or -1 for not measured"
    )


def _mixed(table: Table) -> Points:
    _check_kinds(table, ("decode", "prefill_alone", "mixed", "warm_prefix_"))
    kinds = table.text("kind")
    batch, param = table.ints("batch", minimum=1), table.ints("param")
    context = table.floats("context_tokens", required=True)
    value = table.floats("value_s", required=True, minimum=UNMEASURED_S)
    points = Points()
    for row, kind in enumerate(kinds):
        count, tokens, each, seconds = (
            int(batch[row]),
            int(param[row]),
            float(context[row]),
            float(value[row]),
        )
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
"""A coefficient at twice its start costs as much as one point that is 5 % off: it decides where the data do not."""

MAX_LEFT_OUT: Final = 40
"""At most so many points are left out in turn (evenly chosen)."""

COLLINEAR: Final = 1e-6
"""Singular value below which columns, each scaled to 1, count as combinations of one another."""

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Fit:
    """Non-negative coefficients and the relative errors that they leave: predicted / seen - 1."""

    coefficients: tuple[float, ...]
    errors: tuple[float, ...]

    @property
    def mean_error(self) -> float:
        """Mean absolute relative error."""
        return float(np.abs(self.errors).mean())


@dataclass(frozen=True, slots=True)
class PointFit:
    """A cost fitted to points. fitted: the coefficients that the points fixed. errors: fractions, by what they
    are of.
    """

    cost: ReplicaCost
    fitted: tuple[str, ...]
    errors: Mapping[str, float] = field(default_factory=dict[str, float])


def fit_relative(features: Floats, seconds: Floats, known_s: Floats | None = None) -> Fit:
    """Minimise sum((features @ x + known_s - seconds)^2 / seconds^2) over x >= 0.

    features: (n, k); seconds: (n,), positive; known_s: (n,), the part that is already known.
    Raises `UserError` when there are fewer points than coefficients or a time is not positive.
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
    solved: tuple[Floats, float] = nnls(rows / scale, 1.0 - known / seconds)  # pyright: ignore[reportUnknownVariableType]
    coefficients = solved[0] / scale
    errors = rows @ coefficients + known / seconds - 1.0
    return Fit(tuple(coefficients.tolist()), tuple(errors.tolist()))


def _require_times(seconds: Floats) -> None:
    if not np.all(seconds > 0):
        raise UserError("a step time is zero, negative or nan; leave that row out of the fit")


def fit_points(points: Points, start: ReplicaCost, chunk_tokens: int) -> PointFit:
    """Decode steps, then single prompts in chunks of `chunk_tokens`. Raises UserError for too few points."""
    decode = _fit_decode(points.decode, start)
    prefill = _fit_prefill(points.prefill, decode.cost, chunk_tokens)
    return PointFit(prefill.cost, decode.fitted + prefill.fitted, {**decode.errors, **prefill.errors})


def front_end_per_token_s(rows: Sequence[tuple[int, int, float]], cost: ReplicaCost) -> float | None:
    """The slope of the time to first token over the length of a cached prefix, less what the step itself grows by.

    Only these rows tell the front end from the GPU: without a cached prefix both grow with the same tokens. None
    unless the rows have prefixes of two lengths.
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
    """base, per sequence and per context token."""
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
        # At least a tenth of the time is left to fit, where what is known already would take all of it.
        known = np.minimum(experts_s + all_features[:, others] @ starts[others], 0.9 * seconds)
        features = all_features[:, columns]
        return features, known, fit_relative(features, seconds, known)

    told = _told(all_features)
    features, known, fit = solve(told)
    while 0.0 in fit.coefficients:  # less than nothing: noise, of which the data cannot tell it
        told = [column for column, value in zip(told, fit.coefficients, strict=True) if value]
        features, known, fit = solve(told)

    def without(index: int) -> float:
        kept = np.arange(len(seconds)) != index
        other = fit_relative(features[kept], seconds[kept], known[kept])
        return (
            float(features[index] @ np.array(other.coefficients) + known[index]) / float(seconds[index]) - 1.0
        )

    names = tuple(_DECODE[column] for column in told)
    cost = replace(start, **dict(zip(names, fit.coefficients, strict=True)))
    errors = {
        "decode_mean": fit.mean_error,
        "decode_max": float(np.abs(fit.errors).max()),
        "decode_leave_one_out_mean": left_out(without, len(rows)),
    }
    return PointFit(cost, names, errors)


def _told(features: Floats) -> list[int]:
    """Columns that are no combination of those before them: with one batch size only, the fixed part takes all that
    it has in common with the part per sequence.
    """
    told: list[int] = []
    scale = np.abs(features).max(axis=0)
    scale[scale == 0.0] = 1.0
    for column in range(features.shape[1]):
        tried = [*told, column]
        if np.linalg.matrix_rank((features / scale)[:, tried], tol=COLLINEAR) == len(tried):
            told = tried
    return told


_PREFILL: Final = ("prefill_base_s", "prefill_per_token_s", "graph_host_s", "eager_host_s")


def _fit_prefill(rows: Sequence[tuple[int, float]], start: ReplicaCost, chunk_tokens: int) -> PointFit:
    """Fixed and per-token part, and both levels of the host's floor. Attention keeps its start, which is physics."""
    if len(rows) < len(_PREFILL):
        raise UserError(
            f"{len(rows)} prefill points cannot determine {len(_PREFILL)} coefficients; measure more"
        )
    _require_times(np.array([seconds for _, seconds in rows], dtype=np.float64))

    def solve(kept: Sequence[tuple[int, float]]) -> ReplicaCost:
        def residuals(factors: Floats) -> Floats:
            cost = scaled(start, _PREFILL, factors)
            seen = [cost.prompt_s(tokens, chunk_tokens) / seconds - 1.0 for tokens, seconds in kept]
            return np.array([*seen, *(PRIOR_WEIGHT * (factors - 1.0))])

        def descend(factors: Floats) -> Any:
            return cast(
                Any, least_squares(residuals, factors, bounds=(0.02, 20.0), loss="soft_l1", f_scale=0.1)
            )

        # From above, too: a host's level that begins below what any point feels has no slope to leave by.
        # And with less on the GPU, whose fixed part may otherwise grow until it hides a level.
        starts = ((1.0, 1.0), (1.0, 3.0), (0.5, 1.0))
        tries = [descend(np.array([base, 1.0, levels, levels])) for base, levels in starts]
        factors: Floats = min(tries, key=lambda each: float(each.cost)).x
        return scaled(start, _PREFILL, factors)

    cost = solve(rows)
    errors = [cost.prompt_s(tokens, chunk_tokens) / seconds - 1.0 for tokens, seconds in rows]

    def without(index: int) -> float:
        tokens, seconds = rows[index]
        return (
            solve([row for at, row in enumerate(rows) if at != index]).prompt_s(tokens, chunk_tokens)
            / seconds
            - 1.0
        )

    return PointFit(
        cost,
        tuple(name for name in _PREFILL if _is_felt(name, rows, cost, chunk_tokens)),
        {
            "prefill_mean": float(np.abs(errors).mean()),
            "prefill_max": float(np.abs(errors).max()),
            "prefill_leave_one_out_mean": left_out(without, len(rows)),
        },
    )


def _is_felt(name: str, rows: Sequence[tuple[int, float]], cost: ReplicaCost, chunk_tokens: int) -> bool:
    """Whether any point would be predicted otherwise with a tenth more of a coefficient."""
    more = scaled(cost, (name,), np.array([1.1]))
    return any(
        more.prompt_s(tokens, chunk_tokens) > 1.002 * cost.prompt_s(tokens, chunk_tokens)
        for tokens, _ in rows
    )


def scaled(cost: ReplicaCost, names: Sequence[str], factors: Floats) -> ReplicaCost:
    """The cost with some coefficients times a factor each."""
    return replace(
        cost,
        **{name: getattr(cost, name) * float(factor) for name, factor in zip(names, factors, strict=True)},
    )


def left_out(error_without: Callable[[int], float], count: int) -> float:
    """Mean absolute error of points predicted without themselves."""
    chosen = np.unique(np.linspace(0, count - 1, min(count, MAX_LEFT_OUT)).astype(int))
    return float(np.mean([abs(error_without(int(index))) for index in chosen]))
