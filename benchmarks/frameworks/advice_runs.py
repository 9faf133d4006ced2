"""Scores `libra advise` on the runs in `benchmarks/data/advice_runs.yaml`, with each source left out in turn.

    python -m benchmarks.frameworks.advice_runs [--cache FILE] [--publish]

Each run is simulated from its settings, GPU and mean lengths, without its log, and with constants that are fitted
to the other sources. Its range comes from the errors on those, each of which is predicted without both sources. A
pair is two runs of one source, and is scored by the ratio of their steps. The last three lines of the output are
the values that advice ships with.
"""

import argparse
import math
import pickle
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import yaml

import sim
from benchmarks.frameworks.advice_fit import Predictor, Response, Surrogate, response_of
from benchmarks.frameworks.advice_sources import DATA, STAGES, Run, runs_of
from benchmarks.publishing.store import ROOT, SIMULATOR, Result, hashes, publish
from benchmarks.publishing.wording import percent, signed, span
from libra.core.names import listed
from libra.workloads.table import Floats
from sim.advice.wording import LEAST_GAIN, LEAST_TP_GAIN, ErrorEstimates, Range, scale_of

_DIFFERENT: Final = 1.1
"""Beyond this ratio, two runs count as different. Generation varies by about 15 % between equal setups."""
_EXAMPLE, _EXAMPLE_TOKENS = "verl_qwen3_8b", 1500
"""The script and its mean response in the first command of docs/how-to/advice.md."""


@dataclass(frozen=True, slots=True)
class Score:
    """A step, a stage or a ratio. kind: a stage, or a pair's kind of change. evidence: what gives its range."""

    name: str
    source: str
    kind: str
    measured: float
    predicted: float
    evidence: ErrorEstimates

    @property
    def percent(self) -> float:
        """The error."""
        return 100 * (self.predicted / self.measured - 1)

    @property
    def is_covered(self) -> bool:
        """Whether the range that would be printed holds the measurement."""
        range_of = self.evidence.step_range if self.kind in STAGES else self.evidence.ratio_range
        low, high = range_of(self.predicted)
        return low <= self.measured <= high


@dataclass(frozen=True, slots=True)
class Scores:
    """stages: by name, with `step`. misjudged: runs whose memory was. costs: fitted to all sources."""

    stages: dict[str, list[Score]]
    pairs: list[Score]
    misjudged: list[str]
    num_runs: int
    costs: dict[str, float]


def _scored(
    source: dict[str, Any],
    runs: Mapping[str, Run],
    seconds: Mapping[str, Floats],
    evidence: Mapping[str, ErrorEstimates],
) -> Iterator[Score]:
    """Yield a source's stages, and then its pairs, each as the run that is predicted to be faster over the other."""
    for name in source["runs"]:
        for stage, measured in runs[name].measured_s.items():
            yield Score(
                name, source["name"], stage, measured, seconds[name][STAGES.index(stage)], evidence[name]
            )
    for kind, *names in source.get("pairs", ()):
        stage = next(each for each in STAGES if all(each in runs[name].measured_s for name in names))
        (fast_s, fast), (slow_s, slow) = sorted((seconds[name][STAGES.index(stage)], name) for name in names)
        measured = runs[fast].measured_s[stage] / runs[slow].measured_s[stage]
        yield Score(f"{slow} to {fast}", source["name"], kind, measured, fast_s / slow_s, evidence[slow])


def ranges_of(scores: Sequence[Score]) -> tuple[Range, Range]:
    """Return `STEP` and `RATIO`, from the jobs that nothing widens. A source weighs the square root of its runs."""

    def deciles(own: list[Score], errors: list[float]) -> Range:
        counts, order = Counter(each.source for each in own), np.argsort(errors)
        weights = np.array([counts[each.source] ** -0.5 for each in own])[order]
        places = (np.cumsum(weights) - weights / 2) / weights.sum()
        low, high = np.exp(np.interp((0.1, 0.9), places, np.array(errors)[order])).round(2).tolist()
        return low, high

    steps = [each for each in scores if each.kind == "step" and not each.evidence.doubts]
    pairs = [each for each in scores if each.kind not in STAGES and not each.evidence.doubts]
    return (
        deciles(steps, [math.log(each.measured / each.predicted) for each in steps]),
        deciles(
            pairs, [math.log(each.measured / each.predicted) / scale_of(each.predicted) for each in pairs]
        ),
    )


def _responses(
    runs: Mapping[str, Run], predictors: Mapping[str, Predictor], path: Path | None
) -> list[Response]:
    known: dict[str, Response] = pickle.loads(path.read_bytes()) if path and path.exists() else {}
    for name, run in runs.items():
        if run.measured_s and not (name in known and known[name].run == run):
            known[name] = response_of(run, predictors[name])
            if path:
                path.write_bytes(pickle.dumps(known))
    return [known[name] for name, run in runs.items() if run.measured_s]


def scores_of(cache_path: Path | None = None) -> Scores:
    """Predict every run without its source. cache_path: keeps the simulations that the fits interpolate."""
    data = yaml.safe_load(DATA.read_text())
    runs = {run.name: run for source in data["sources"] for run in runs_of(source, data)}
    with tempfile.TemporaryDirectory() as folder:
        predictors = {name: Predictor(run, Path(tempfile.mkdtemp(dir=folder))) for name, run in runs.items()}
        surrogate = Surrogate(_responses(runs, predictors, cache_path))
        fit, names = cache(surrogate.fit), [run.name for run in surrogate.runs]
        seconds = {name: predictors[name].unseen_s(fit(runs[name].source)) for name in names}
    evidence, scores = {name: each.evidence for name, each in predictors.items()}, list[Score]()
    for source in data["sources"]:
        others: list[Score] = []
        for other in (each for each in data["sources"] if each is not source):
            rough = surrogate.seconds(fit(*sorted((source["name"], other["name"]))))
            others += _scored(other, runs, dict(zip(names, rough, strict=True)), evidence)
        ranges = ranges_of(others)
        own = {name: replace(evidence[name], measured=ranges) for name in source["runs"]}
        scores += _scored(source, runs, seconds, own)
    return Scores(
        {stage: [each for each in scores if each.kind == stage] for stage in STAGES},
        [each for each in scores if each.kind not in STAGES],
        [name for name, run in runs.items() if run.fits != predictors[name].fits],
        len(runs),
        fit(),
    )


def kinds_of(pairs: Sequence[Score]) -> dict[str, tuple[int, float, float]]:
    """Return `PAIRS`, for the kinds of change that advice makes."""
    kinds = dict.fromkeys(
        each.kind for each in pairs if each.kind not in ("GPUs", "engine", "samples", "speculation")
    )
    ratios = {kind: [round(each.measured, 2) for each in pairs if each.kind == kind] for kind in kinds}
    return {kind: (len(own), min(own), max(own)) for kind, own in ratios.items()}


def starred(pairs: Sequence[Score]) -> list[Score]:
    """Return the pairs whose predicted gain is large enough to be advised."""
    return [
        each for each in pairs if 1 / each.predicted > (LEAST_TP_GAIN if "TP" in each.kind else LEAST_GAIN)
    ]


def _by_source(scores: Sequence[Score]) -> dict[str, list[Score]]:
    return {each.source: [own for own in scores if own.source == each.source] for each in scores}


def _differing(pairs: Sequence[Score]) -> list[Score]:
    return [each for each in pairs if not 1 / _DIFFERENT <= each.measured <= _DIFFERENT]


def _median_error(scores: Sequence[Score]) -> float:
    return median(abs(each.percent) for each in scores)


def _row(name: str, scores: Sequence[Score], *, has_range: bool = True) -> list[str]:
    bias = median(each.percent for each in scores) / 100
    inside = percent(sum(each.is_covered for each in scores) / len(scores)) if has_range else ""
    return [name, str(len(scores)), percent(_median_error(scores) / 100), signed(bias), inside]


def _extremes(percents: Sequence[float]) -> str:
    return f"{signed(min(percents) / 100)} to {signed(max(percents) / 100)}"


def _example(pairs: Sequence[Score]) -> dict[str, str]:
    """Return what the advice for the shipped script saves, and what published pairs saved with the same change."""
    advice = sim.advise(_EXAMPLE, mean_response_tokens=_EXAMPLE_TOKENS)
    given, advised = advice.options[0], advice.options[advice.advised]
    if not (given.step_s and advised.step_s and advised.ratio_range):
        raise RuntimeError(f"{_EXAMPLE} cannot run: {given.problem or advised.problem}")
    change = min(advised.shares, key=advised.shares.__getitem__)
    most, least = (1 - each for each in advised.ratio_range)
    measured = sorted(1 - each.measured for each in pairs if each.kind == change)
    return {
        "example_change": change,
        "example_saving": percent(1 - advised.step_s / given.step_s),
        "example_range": f"{100 * least:.0f} to {percent(most)}",
        "example_measured": f"{listed(f'{100 * each:z.0f}' for each in measured)} %",
    }


def _result(scores: Scores) -> Result:
    steps, differing = scores.stages["step"], _differing(scores.pairs)
    by_source = _by_source(steps)
    table = [
        ["Predicted", "Count", "Median error", "Bias", "Inside the 80 % range"],
        _row("Step", steps),
        _row("Ratio of two runs", scores.pairs),
        _row("Ratio, where they differ by over 10 %", differing),
        *(
            _row(stage.capitalize(), scores.stages[stage], has_range=False)
            for stage in ("generation", "update")
        ),
    ]
    step_range, ratio_range = ranges_of([*steps, *scores.pairs])
    biases = [median(each.percent for each in own) for own in by_source.values()]
    scripts = [f"benchmarks/frameworks/advice_{each}.py" for each in ("runs", "fit", "sources")]
    data = str(DATA.resolve().relative_to(ROOT))
    return Result(
        "advice",
        command="python -m benchmarks.frameworks.advice_runs",
        hardware=f"It simulates published runs from {len(by_source)} sources, each on the GPUs that it used.",
        inputs=hashes([data, *scripts, "libra/frameworks", "sim/advice", *SIMULATOR]),
        values={
            "step_error": percent(_median_error(steps) / 100),
            "step_error_by_source": percent(median(map(_median_error, by_source.values())) / 100),
            "right_direction": f"{sum(each.measured < 1 for each in differing)} of {len(differing)}",
            "misjudged": f"{len(scores.misjudged)} of {scores.num_runs}",
            "step_extremes": _extremes([each.percent for each in steps]),
            "source_extremes": _extremes(biases),
            "step_range": span(step_range),
            "ratio_range": span(ratio_range),
            **_example(scores.pairs),
        },
        tables={"errors": table},
    )


def _line(name: str, scores: Sequence[Score], *, has_range: bool = True) -> str:
    covered = sum(each.is_covered for each in scores)
    error, bias = _median_error(scores), median(each.percent for each in scores)
    text = f"{name:<30} {len(scores):>3}  median error {error:3.0f} %  bias {bias:+3.0f} %"
    return f"{text}  covered {covered} ({covered / len(scores):.0%})" if has_range else text


def _print_summary(scores: Scores) -> None:
    steps, pairs = scores.stages["step"], scores.pairs
    by_source = _by_source(steps)
    print(*(_line(source, own) for source, own in by_source.items()), sep="\n")
    typical = median(map(_median_error, by_source.values()))
    print(f"the median of {len(by_source)} sources has a median error of {typical:.0f} %\n")
    print(_line("step", steps))
    print(_line("step, range not widened", [each for each in steps if not each.evidence.doubts]))
    print(*(_line(stage, scores.stages[stage], has_range=False) for stage in STAGES[1:]), sep="\n")
    print(_line("ratio", pairs))
    differing = _differing(pairs)
    print(_line("ratio of runs that differ", differing))
    print(
        f"direction: right in {sum(each.measured < 1 for each in differing)} of {len(differing)} that differ"
    )
    print(
        f"starred: {sum(each.measured > 1 for each in starred(pairs))} of {len(starred(pairs))} were slower"
    )
    print(
        f"memory: misjudged in {len(scores.misjudged)} of {scores.num_runs}: {', '.join(scores.misjudged)}\n"
    )
    print(f"COSTS = {scores.costs}\nSTEP, RATIO = {ranges_of([*steps, *pairs])}\nPAIRS = {kinds_of(pairs)}")


def main() -> int:
    """Print each run's and each pair's errors in per cent, and their medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--cache", type=Path, metavar="FILE", help="keep simulations; delete it when the costs change"
    )
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    if args.publish and args.cache:
        parser.error("--publish simulates every run anew; leave out --cache")
    scores = scores_of(args.cache)
    every = [each for own in scores.stages.values() for each in own]
    for name in dict.fromkeys(each.name for each in every):
        print(
            f"{name:<14}",
            *(f"{each.kind} {each.percent:+4.0f}" for each in every if each.name == name),
            sep="  ",
        )
    for pair in scores.pairs:
        print(f"{pair.kind:<17} {pair.name:<28} measured {pair.measured:.2f}  predicted {pair.predicted:.2f}")
    _print_summary(scores)
    if args.publish:
        publish(_result(scores))
    return 0


if __name__ == "__main__":
    sys.exit(main())
