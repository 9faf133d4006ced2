"""Fit the analytic engine model to the H200 grids and to published vLLM measurements on H100.

    python -m benchmarks.published.fit serving.csv

A row's time is a closed form of the replica's cost, times the ratio of one full simulation to that form. The fit is
repeated with each published model left out, and the errors of those rows are printed beside the fitted ones.
"""

import argparse
import logging
import sys
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np
from scipy.optimize import least_squares

from benchmarks.published import serving
from benchmarks.published.models import model_of
from benchmarks.published.rows import Row, read_rows, summary
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu, find_model
from libra.cost.serving.analytic import SHARES, AnalyticShares, analytic_cost
from libra.cost.serving.fit import read_points

_BOUNDS: Final = {
    "weights_share": (0.6, 0.95),
    "experts_share": (0.5, 0.95),
    "layer_s": (10e-6, 100e-6),
    "moe_layer_s": (1e-6, 100e-6),
    "all_reduce_s": (3e-6, 30e-6),
    "all_reduce_doubling_s": (0.5e-6, 10e-6),
    "seq_s": (1e-6, 20e-6),
    "decode_routed_passes": (6.0, 100.0),
    "decode_host_seq_s": (5e-6, 60e-6),
}
_GRIDS: Final = {"q4b_tp1": ("Qwen3-4B", 1), "q14b_tp1": ("Qwen3-14B", 1), "q14b_tp2": ("Qwen3-14B", 2)}
_H200: Final = Path(__file__).parents[1] / "data" / "h200"


@dataclass(frozen=True)
class _Point:
    """One measurement. `ratio` gives its predicted time over its measured time; `rival` names rows of equal load."""

    model: str
    label: str
    ratio: Callable[[AnalyticShares], float]
    is_throughput: bool = False
    rival: tuple[str, ...] = ()
    measured: float = 0.0

    def error_percent(self, shares: AnalyticShares) -> float:
        return 100 * (self.ratio(shares) ** (-1 if self.is_throughput else 1) - 1)


def _published(row: Row, folder: Path) -> _Point:
    found = serving.predict(row, folder)
    quantity = next(iter(found.simulated))
    is_throughput, simulated = quantity == "output_tokens_per_s", found.simulated[quantity]
    gpu, model, tp = find_gpu(row.text("gpu")), find_model(model_of(row)), row.count("tp")
    prompt, is_open = serving.prompt_tokens(row), row.text("load") == "open"
    outputs = np.array([row.count("output_tokens")]) if is_open else serving.output_lengths(row)
    batch = round(row.number("rate_per_s") * simulated / 1e3) if is_open else row.count("concurrency")
    context = batch * (prompt + (outputs**2).sum() / outputs.sum() / 2)
    prefills = 0.0 if is_open else batch / outputs.mean()  # per step; an open loop's prompts are cached
    is_ahead, expert_parallel = serving.schedules_ahead(row), row.number("ep", 1) > 1

    def step_s(shares: AnalyticShares) -> float:
        cost = analytic_cost(gpu, model, tp, 1, shares, expert_parallel=expert_parallel)
        gpu_s = cost.decode_s(batch, context * cost.dispersed_kv_factor)
        host_s = cost.decode_host_per_seq_s * batch
        prefill_s = prompt * (cost.prefill_per_token_s + cost.prefill_per_attention_s * prompt / 2)
        return (max(gpu_s, host_s) if is_ahead else gpu_s + host_s) + prefills * prefill_s

    scale = (simulated / found.measured[quantity]) ** (-1 if is_throughput else 1) / step_s(SHARES)
    label = f"{row.text('load')}, " + (
        f"TP {tp}" if row.text("load") == "closed" else "MoE" if model.num_experts else "dense"
    )
    rival = (
        (model.name, str(prompt), str(outputs[0]), str(batch * 8 // tp))
        if row.text("load") == "closed"
        else ()
    )
    return _Point(
        model.name,
        label,
        lambda shares: scale * step_s(shares),
        is_throughput,
        rival,
        found.measured[quantity],
    )


def _grids() -> list[_Point]:
    def point(name: str, tp: int, batch: int, context: float, seconds: float) -> _Point:
        gpu, model = find_gpu("H200"), find_model(name)
        return _Point(
            name,
            "H200 grids",
            lambda shares: analytic_cost(gpu, model, tp, 1, shares).decode_s(batch, round(context)) / seconds,
        )

    return [
        point(name, tp, *decode)
        for stem, (name, tp) in _GRIDS.items()
        for decode in read_points(_H200 / f"grid_{stem}.csv").decode
    ]


def _fit(points: Sequence[_Point]) -> AnalyticShares:
    """Least squares on the logarithm of the ratios, in which an error above 5 % counts only linearly."""
    low, high = np.log(np.array(list(_BOUNDS.values()))).T

    def shares(values: np.ndarray) -> AnalyticShares:
        return replace(SHARES, **dict(zip(_BOUNDS, np.exp(values).tolist(), strict=True)))

    def residuals(values: np.ndarray) -> np.ndarray:
        tried, middle = shares(values), (low + high) / 2
        # A weak pull to the middle of each range decides what the rows leave open.
        return np.concatenate([np.log([point.ratio(tried) for point in points]), 0.02 * (values - middle)])

    found = least_squares(
        residuals, (low + high) / 2, bounds=(low, high), loss="soft_l1", f_scale=0.05, ftol=1e-4
    )
    return shares(found.x)


def _good_picks(points: Sequence[_Point], shares_of: Callable[[_Point], AnalyticShares]) -> str:
    """How often the TP with the least predicted latency is within 5 % of the best, at equal load on eight GPUs."""
    cases: dict[tuple[str, ...], list[_Point]] = defaultdict(list)
    for point in points:
        if point.rival:
            cases[point.rival].append(point)
    good = [
        min(rivals, key=lambda point: point.measured * point.ratio(shares_of(point))).measured
        <= 1.05 * min(point.measured for point in rivals)
        for rivals in cases.values()
        if len(rivals) > 1
    ]
    return f"{sum(good)} of {len(good)}"


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.published.fit", description=__doc__)
    parser.add_argument("table", type=Path)
    logging.getLogger("libra").setLevel(logging.ERROR)
    points = []
    try:
        for row in read_rows(parser.parse_args().table)[1]:
            if row.text("gpu") == "H100" and row.text("load") != "batch":
                with tempfile.TemporaryDirectory() as folder:
                    points.append(_published(row, Path(folder)))
    except UserError as error:
        sys.exit(f"benchmarks.published.fit: {error}")
    points += _grids()
    models = sorted({point.model for point in points})
    fitted = _fit(points)
    without = {name: _fit([point for point in points if point.model != name]) for name in models}
    for name in _BOUNDS:
        others = [getattr(shares, name) for shares in without.values()]
        print(
            f"{name:24s}{getattr(fitted, name):10.3g}   with a model left out {min(others):.3g} to {max(others):.3g}"
        )
    # Rows of equal load stay together, and each half is predicted by a fit to the other.
    loads = sorted(
        {point.rival for point in points if point.rival}, key=lambda load: zlib.crc32(str(load).encode())
    )
    half = {load: index % 2 for index, load in enumerate(loads)}
    halves = [_fit([point for point in points if half.get(point.rival) != side]) for side in (0, 1)]
    print(
        "\nmedian error, median absolute error and its 80th percentile in %: fitted | model left out | load left out"
    )
    for label in sorted({point.label for point in points}):
        mine = [point for point in points if point.label == label]
        both = [[p.error_percent(fitted) for p in mine], [p.error_percent(without[p.model]) for p in mine]]
        if mine[0].rival:
            both.append([p.error_percent(halves[half[p.rival]]) for p in mine])
        print(f"{label:18s}{len(mine):4d} rows {' | '.join(map(summary, both))}")
    picks = _good_picks(points, lambda _: fitted), _good_picks(points, lambda point: without[point.model])
    print(f"TP within 5 % of the measured best: {picks[0]} | {picks[1]}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
