"""Compares the present costs with the stored measurements of one H200."""

from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.publishing.store import ROOT, SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import percent, signed
from benchmarks.studies.h200_costs import all_rows, step_times, table_of
from libra.cost.serving.sources import committed_calibrations
from sim.validation.engine_traces import Trace, read_turn_trace
from sim.validation.trace_fitting import Played, replay, score

_DATA: Final = "benchmarks/data/h200"
_CODE: Final = (
    "benchmarks/studies/h200.py",
    "benchmarks/studies/h200_costs.py",
    "sim/fleet",
)
_HELD_OUT: Final = ROOT / _DATA / "trace_q4b_tp1_taubench_c96.csv"
_CONCURRENCY: Final = 96
_IN_FLIGHT: Final = ((0, 7), (8, 16), (17, 47), (48, 96))
_SHAPES: Final = {"4B": "qwen3-4b", "4B with a long tail": "qwen3-4b_tail", "0.6B": "qwen3-0.6b"}
_STAGES: Final = {
    "Step": ["step_s"],
    "Rollout": ["rollout_s"],
    "Training with offload": ["train_s"],
    "Sleep, publish and wake": ["sleep_s", "publish_s", "wake_s"],
}


def h200(folder: Path, jobs: int) -> Result:
    """Score an engine on its held-out trace, and whole steps of two models."""
    scored = score(*_held_out())
    by_load = [[f"{low} to {high}", signed(ttft_error_at(low, high))] for low, high in _IN_FLIGHT]
    steps = {name: measured_and_predicted(shape) for name, shape in _SHAPES.items()}
    return Result(
        "h200",
        command="python -m benchmarks.studies h200",
        hardware="The times were measured on one H200 with vLLM 0.26.0, and are simulated with the present costs.",
        inputs=hashes([_DATA, *_CODE, *SIMULATOR]),
        values={
            "engine_error": f"{100 * abs(scored.error('output_tokens_per_s')):.1f} %",
            "step_error": percent(max(abs(_error(each, ["step_s"])) for each in steps.values())),
            "training_error": percent(max(abs(_error(each, ["train_s"])) for each in steps.values())),
        },
        tables={
            "ttft": [["Requests in flight", "Error of the mean TTFT"], *by_load],
            "steps": _stages(steps),
            "all": table_of(all_rows()),
        },
    )


@cache
def _held_out() -> tuple[Trace, Played]:
    """Return the held-out trace as it was measured, and as the calibration simulates it."""
    wanted = ("H200", "Qwen3-4B", 1)
    (known,) = (
        each
        for each in committed_calibrations()
        if (each.stamp.gpu, each.stamp.model, each.stamp.tp) == wanted
    )
    trace = read_turn_trace(_HELD_OUT)
    return trace, replay(trace, known.cost, known.settings, _CONCURRENCY)


def ttft_error_at(low: int, high: int) -> float:
    """Return the error of the mean TTFT of the turns with a cached prefix that found so many requests in flight.

    The other trace cannot tell: it was cut off, so its last turns ran beside requests that it does not list.
    """
    means: list[float] = []
    for turns in _held_out():
        at = turns.submit_s[:, None]
        in_flight = ((turns.submit_s < at) & (at < turns.submit_s + turns.latency_s)).sum(axis=1)
        chosen = turns.ttft_s[(low <= in_flight) & (in_flight <= high) & (turns.cached_tokens > 0)]
        means.append(float(chosen.mean()))
    return means[1] / means[0] - 1


def measured_and_predicted(name: str) -> tuple[dict[str, float], dict[str, float]]:
    """Return the times of a whole step as they were measured, and as the present costs give them."""
    return step_times(f"whole_run/e2e_{name}.json")


def _error(times: tuple[dict[str, float], dict[str, float]], keys: list[str]) -> float:
    measured, predicted = (sum(each[key] for key in keys) for each in times)
    return predicted / measured - 1


def _stages(steps: dict[str, tuple[dict[str, float], dict[str, float]]]) -> Table:
    table = [["Stage", *(title for name in steps for title in (f"{name}, measured s", "Error"))]]
    for stage, keys in _STAGES.items():
        row = [stage]
        for times in steps.values():
            row += [f"{sum(times[0][key] for key in keys):.2f}", signed(_error(times, keys))]
        table.append(row)
    return table
