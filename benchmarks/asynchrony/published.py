"""Simulate the speed-ups from asynchrony that verl, AReaL and slime publish.

    python -m benchmarks.asynchrony.published [--publish | --fit]

The runs are in `benchmarks/data/asynchrony_ratios.yaml`. The exit status is 1 if the median error exceeds 15 %, or if
the ranges cover fewer than four in five ratios. `--fit` prints the `host_per_step_s` of the frameworks' profiles.
"""

import argparse
import logging
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import yaml

import sim
from benchmarks.asynchrony.published_runs import PublishedRun, facts_of
from benchmarks.frameworks import advice_sources
from benchmarks.frameworks.advice_fit import Predictor
from benchmarks.publishing.store import ROOT, SIMULATOR, Result, hashes, publish
from benchmarks.publishing.wording import percent, signed, with_interval
from libra.frameworks.fitted import COSTS
from sim.results.cost_range import CostRange, Effect

DATA: Final = "benchmarks/data/asynchrony_ratios.yaml"
MOST_ERROR: Final = 0.15
LEAST_COVERED: Final = 0.8
_FITTED_KEY: Final = "cost.rollout.host_per_step_s"
_PROBE_S: Final = 0.01


class Ratio(NamedTuple):
    """A published speed-up and its prediction.

    Attributes:
        unfitted: The prediction without the profile's `host_per_step_s`.
    """

    name: str
    published: float
    simulated: float
    low: float
    high: float
    unfitted: float

    @property
    def error(self) -> float:
        """The prediction's relative error."""
        return self.simulated / self.published - 1

    @property
    def is_covered(self) -> bool:
        """Whether the published speed-up lies in the predicted range."""
        return self.low <= self.published <= self.high


class _Arm(NamedTuple):
    measured_s: float
    simulated_s: float
    unfitted_s: float
    effects: list[Effect]


def _arm(facts: Mapping[str, Any]) -> _Arm:
    with tempfile.TemporaryDirectory() as folder:
        published = PublishedRun.of(facts, Path(folder))
        run, unfitted = sim.run(published.job), sim.run(published.job, set={_FITTED_KEY: 0})
        return _Arm(
            published.measured_s, published.step_s(run), published.step_s(unfitted), published.effects(run)
        )


def _simulated(data: Mapping[str, Any]) -> Iterator[Ratio]:
    arms = {name: _arm(facts_of(name, data["runs"])) for name in data["runs"]}
    for first, second, name in data["ratios"]:
        baseline, arm = arms[first], arms[second]
        ratio = baseline.simulated_s / arm.simulated_s
        end = int("rule" not in facts_of(first, data["runs"]))
        found = CostRange.of(ratio, baseline.effects, arm.effects, of_policy=True, favoured_end=end)
        ends = 1 + found.low_percent / 100, 1 + found.high_percent / 100
        yield Ratio(
            name, baseline.measured_s / arm.measured_s, ratio, *ends, baseline.unfitted_s / arm.unfitted_s
        )


def _advised(data: Mapping[str, Any]) -> Iterator[Ratio]:
    scripts = yaml.safe_load(advice_sources.DATA.read_text())
    runs = {run.name: run for each in scripts["sources"] for run in advice_sources.runs_of(each, scripts)}
    for first, second, name in data["advised"]:
        with tempfile.TemporaryDirectory() as folder:
            baseline, arm = (
                Predictor(runs[each], Path(tempfile.mkdtemp(dir=folder))) for each in (first, second)
            )
            baseline_s, arm_s = (float(each.seconds(dict(COSTS))[0][0]) for each in (baseline, arm))
        fastest, slowest = baseline.evidence.ratio_range(arm_s / baseline_s, adds_asynchrony=True)
        published = runs[first].measured_s["step"] / runs[second].measured_s["step"]
        yield Ratio(name, published, baseline_s / arm_s, 1 / slowest, 1 / fastest, baseline_s / arm_s)


def fitted_host_s(data: Mapping[str, Any]) -> dict[str, float]:
    """Return each profile's `host_per_step_s`, by least squares on the relative errors of its baselines.

    Where a run's training time is published, only the rest of its step counts.
    """
    points: dict[str, list[tuple[float, float]]] = {}
    for name in dict.fromkeys(first for first, *_ in data["ratios"]):
        facts = facts_of(name, data["runs"])
        with tempfile.TemporaryDirectory() as folder:
            published = PublishedRun.of(facts, Path(folder))
            plain, probed = (sim.run(published.job, set={_FITTED_KEY: each}) for each in (0, _PROBE_S))
        measured_s, simulated_s = published.measured_s, published.step_s(plain)
        slope = (published.step_s(probed) - simulated_s) / _PROBE_S
        if "training_s" in facts:
            last = plain.train_steps.iloc[-1]
            measured_s, simulated_s = (
                measured_s - facts["training_s"],
                simulated_s - (last.finished_s - last.started_s),
            )
        own = points.setdefault(published.job["cost"]["profile"], [])
        own.append((slope / measured_s, 1 - simulated_s / measured_s))
    return {name: sum(x * y for x, y in own) / sum(x * x for x, _ in own) for name, own in points.items()}


def _result(ratios: list[Ratio], num_verl: int) -> Result:
    rows = [
        [
            each.name,
            f"{each.published:.2f}",
            with_interval(each.simulated, each.low, each.high),
            signed(each.error),
            signed(each.unfitted / each.published - 1),
        ]
        for each in ratios
    ]
    head = ["Comparison", "Published", "Simulated (range)", "Error", "Error without the fitted time"]
    scripts = ["benchmarks/asynchrony/published.py", "benchmarks/asynchrony/published_runs.py"]
    return Result(
        "published_asynchrony",
        command="python -m benchmarks.asynchrony.published",
        hardware="The runs are others'. Libra simulates a half to a twelfth of the larger runs' GPUs and batches.",
        inputs=hashes([DATA, *scripts, "benchmarks/published/steps.py", *SIMULATOR]),
        differences=[f"`{DATA}` has each run's settings."],
        values={
            "error": percent(median(abs(each.error) for each in ratios)),
            "unfitted_error": percent(median(abs(each.unfitted / each.published - 1) for each in ratios)),
            "worst": signed(max((each.error for each in ratios), key=abs)),
            "covered": f"{sum(each.is_covered for each in ratios)} of {len(ratios)}",
            "verl_error": percent(median(abs(each.error) for each in ratios[:num_verl])),
        },
        tables={"speedups": [head, *rows]},
    )


def main() -> int:
    """Print each published speed-up beside its prediction."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--publish", action="store_true", help="also replace the study's result file")
    choice.add_argument("--fit", action="store_true", help="only fit the profiles to the baselines")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    data = yaml.safe_load((ROOT / DATA).read_text())
    if args.fit:
        for profile, seconds in fitted_host_s(data).items():
            print(f"{profile}: {_FITTED_KEY}: {seconds:.2g}")
        return 0
    ratios = [*_simulated(data), *_advised(data)]
    num_verl = sum(
        facts_of(first, data["runs"])["framework"].startswith("verl") for first, *_ in data["ratios"]
    )
    print(result := _result(ratios, num_verl))
    if args.publish:
        publish(result)
    is_close = median(abs(each.error) for each in ratios) <= MOST_ERROR
    return int(not is_close or sum(each.is_covered for each in ratios) < LEAST_COVERED * len(ratios))


if __name__ == "__main__":
    sys.exit(main())
