"""The 80 % prediction intervals of `libra advise`, and the text that its console output and report share.

The constants `STEP`, `RATIO` and `PAIRS` come from published runs. `python -m
benchmarks.frameworks.advice_runs` recomputes them by cross-validation, holding out one data source at a time.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from libra.core.findings import Finding, with_code
from libra.cost.accuracy import ASYNCHRONY_FACTOR
from libra.cost.hardware import Gpu, Model, catalogue_name
from libra.frameworks.unmodelled import Effect, Topic, topic_of

if TYPE_CHECKING:
    from sim.advice.result import Advice, Option

Range = tuple[float, float]
STEP: Final = (0.74, 1.49)
RATIO: Final = (0.82, 1.17)
"""The P10 and P90 of measured / predicted for the step-time ratio of a faster setup to a slower one.

`STEP` is the same for a single step time.
"""
PAIRS: Final[dict[str, tuple[int, float, float]]] = {
    "dynamic batching": (3, 0.48, 1.0),
    "CUDA graphs": (2, 0.73, 0.95),
    "trainer layout": (10, 0.38, 1.12),
    "recomputation": (1, 0.99, 0.99),
    "no offloading": (1, 0.69, 0.69),
    "rollout TP": (9, 0.56, 1.19),
    "token budget": (3, 0.96, 1.18),
    "engine memory": (1, 0.72, 0.72),
    "placement": (4, 0.62, 0.96),
    "sequence limit": (1, 0.52, 0.52),
}
"""Per kind of change, the number of published before/after pairs and their min and max step-time ratio."""
LEAST_GAIN: Final = 1.05
"""The minimum speedup for recommending a change to an external framework's job."""
LEAST_TP_GAIN: Final = 1.1
"""The minimum speedup for recommending a different rollout TP size."""
LEAST_MEMORY_GAIN: Final = 1.08
"""The minimum speedup for a change that uses more memory. It is about the median error of a ratio."""
_UNMODELLED_FACTOR: Final = 2.0
"""The assumed factor by which an unmodelled feature may lengthen or shorten a step."""
ENGINE_OPTIONS: Final = {
    Topic.OWN_ENGINE_OPTION: r"(^--sglang-|engine_kwargs\.|vllm_kwargs\.|sglang_cfg\.)(?!.*(log|metric|port=|seed|"
    r"router|timeout|parser|tokenizer|context.length|model_len|swap_space|preprocessor|prefill.size|backend=f))"
}
"""A pattern for engine options that are not modelled, excluding those known to matter little."""
_NEMO_MODELS: Final = ("DeepSeek-V3", "Qwen3-235B-A22B", "Qwen3-30B-A3B", "Nemotron-3-Nano-30B-A3B")
"""The MoE models that NeMo RL's cost profile was fitted to. Held-out MoE models are predicted poorly."""

NOT_ADVISED: Final = "not_advised"
"""The code of the warning that a faster setup exists, but is not advised."""
_MINOR_PERCENT: Final = 2.0
"""Changes with a smaller effect on step time are not named in the summary or compared with published runs."""


@dataclass(frozen=True, slots=True)
class ErrorEstimates:
    """The error estimates from which the prediction intervals of a job's step times are derived.

    Attributes:
        percent: The percent error of a step time that is not calibrated to a log.
        basis: The source of the estimates.
        margin: The percent error of a ratio of two step times, if none was measured.
        measured: The empirical (low, high) multipliers for a step time and for a ratio, if any.
        doubts: The job's features that are not modelled and could dominate the step time.
    """

    percent: float
    basis: str
    margin: float = 0.0
    measured: tuple[Range, Range] | None = None
    doubts: tuple[Finding, ...] = ()

    def widened(self, topics: Sequence[Finding]) -> "ErrorEstimates":
        """Return a copy with wider intervals, for a job that uses the unmodelled features named in `topics`.

        Minor features are ignored.
        """
        return replace(self, doubts=(*self.doubts, *(each for each in topics if topic_of(each).effect)))

    def step_range(self, step_s: float) -> Range:
        """Return the prediction interval around a simulated step time."""
        low, high = self.measured[0] if self.measured else _error_factors(self.percent)
        effects = [topic_of(each).effect for each in self.doubts]
        low /= _UNMODELLED_FACTOR if any(Effect.FASTER in each for each in effects) else 1
        high *= _UNMODELLED_FACTOR if any(Effect.SLOWER in each for each in effects) else 1
        return low * step_s, high * step_s

    def ratio_range(self, ratio: float, *, adds_asynchrony: bool = False) -> Range:
        """Return the prediction interval around a simulated ratio of two step times.

        If the job has unmodelled features, the interval also allows for 0.5 to 1.5 times the simulated
        change.

        Args:
            adds_asynchrony: Whether an asynchronous step is divided by an on-policy one, which lowers the low end.
        """
        low, high = (
            self.measured[1] if self.measured else (100 / (100 + self.margin), (100 + self.margin) / 100)
        )
        if self.measured and ratio > 1:
            low, high = 1 / high, 1 / low
        scale = scale_of(ratio) if self.measured else 1.0
        ratios = (ratio**0.5, ratio**1.5) if self.doubts else (ratio,)
        low = low**scale
        if adds_asynchrony:
            low = math.exp(-math.hypot(math.log(low), math.log(ASYNCHRONY_FACTOR)))
        return low * min(ratios), high**scale * max(ratios)


def scale_of(ratio: float) -> float:
    """Return the exponent that widens a prediction interval's multipliers for a predicted step-time ratio.

    It is 1 + |ln ratio|, because larger changes are predicted less accurately.
    """
    return 1 + abs(math.log(ratio))


def _error_factors(percent: float) -> Range:
    """Return the low and high multipliers on a prediction that is within `percent` of the true value."""
    return 1 / (1 + percent / 100), 1 / (1 - min(0.75, percent / 100))


def error_estimates_for(framework: str, gpu: Gpu, model: Model) -> ErrorEstimates:
    """Return the prediction error estimates for a job with this framework, GPU and model."""
    basis = "published runs of verl, slime and NeMo RL"
    evidence = ErrorEstimates(100 * (STEP[1] - 1), basis, measured=(STEP, RATIO))
    if framework == "nemo_rl" and model.num_experts and catalogue_name(model) not in _NEMO_MODELS:
        return evidence.widened([Topic.NEMO_COSTS.finding(f"for {model.name} on {gpu.name}")])
    return evidence.widened([Topic.TRL_COSTS.finding()] if framework == "trl" else [])


def pairs_of(name: str) -> tuple[int, float, float]:
    """Return the number of published before/after runs of a change, and their min and max effect in %."""
    count, least, most = max(PAIRS.get(each, (0, 1.0, 1.0)) for each in name.split(" with "))
    return count, 100 * (least - 1), 100 * (most - 1)


def ranges_of(shares: Mapping[str, float]) -> dict[str, tuple[int, float, float]]:
    """Return an 80 % interval for each value in `shares`, the percent effect of each config change on step time.

    Each result is (number of published before/after measurements, low, high). Changes without such
    measurements are omitted.
    """
    after, found = 100.0, dict[str, tuple[int, float, float]]()
    for name, percent in shares.items():
        before, after = after, after + percent
        if count := pairs_of(name)[0]:
            low, high = (after * each ** scale_of(after / before) - before for each in RATIO)
            found[name] = count, low, high
    return found


def summary_of(advice: "Advice") -> str:
    """Return a one-sentence summary of the recommended change, its savings and their uncertainty."""
    given, best = advice.options[0], advice.options[advice.advised]
    if not best.fits:
        return "No setup is advised, as none at this staleness is expected to fit; give more --gpus or another --gpu."
    total = f"{number(best.hours)} hours and {_money(best, best)}"
    if not advice.advised:
        lead = "nothing within its staleness bound is clearly faster"
        if advice.reweighting or with_code(advice.warnings, NOT_ADVISED):
            lead = "a faster one is listed below, with the reason why it is not advised"
        return f"Keep the setup as given, which takes a simulated {total}: {lead}."
    if not (given.step_s and given.fits):
        problem = "may run out of memory" if given.step_s else "cannot run"
        return f"The setup as given {problem}; the starred one is estimated to fit, and takes a simulated {total}."
    major = [name for name, percent in best.shares.items() if percent <= -_MINOR_PERCENT]
    change = f" ({', '.join(sorted(major, key=best.shares.__getitem__))})" * bool(major)
    sure = _confidence(given, best, major)
    saved = f"{number((given.hours or 0.0) - (best.hours or 0.0))} of {number(given.hours)} hours"
    return f"The starred setup{change} saves a simulated {saved} and {_money(best, given)}; {sure}."


def _money(option: "Option", given: "Option") -> str:
    """Format the cost or GPU-hours that `option` saves over `given`, or the total if `option` is `given`."""
    name, unit = ("gpu_hours", "GPU-hours") if given.cost is None else ("cost", "in cost")
    whole = getattr(given, name)
    return (
        f"{'' if option is given else f'{number(whole - getattr(option, name))} of '}{number(whole)} {unit}"
    )


def _confidence(given: "Option", best: "Option", major: list[str]) -> str:
    if best.verdict != "faster" or best.ratio_range is None:
        return "that is too close to call, so compare a few steps of both"
    most, least = ((1 - ratio) * (given.hours or 0.0) for ratio in best.ratio_range)
    text = f"the 80% range is {number(least)} to {number(most)} hours"
    confirmed = sum(max(best.shares[name], pairs_of(name)[1]) for name in major)
    if confirmed <= 0.8 * sum(best.shares[name] for name in major):
        return text
    hours = number(-confirmed / 100 * (given.hours or 0.0))
    return f"{text}, but published pairs of runs confirm {f'only {hours}' if confirmed else 'none of it'}"


def change_text(option: "Option", rival: "Option") -> str:
    """Format an option's percent change in step time from the baseline `rival`, with its interval."""
    if not (option.step_s and rival.step_s and option.ratio_range):
        return ""
    low, high = (f"{100 * (ratio - 1):+.0f}" for ratio in option.ratio_range)
    mark = "" if option.verdict in ("faster", "slower") else "~"
    return f"{option.step_s / rival.step_s - 1:+.0%}{mark} ({low} to {high})"


def gains_text(option: "Option") -> str:
    """Format each change's simulated effect on step time, next to published measurements of that change."""
    parts: list[str] = []
    for name, percent in option.shares.items():
        count, least, most = pairs_of(name)
        span = (
            f"{least:+.0f}% in one pair" if count == 1 else f"{least:+.0f} to {most:+.0f}% in {count} pairs"
        )
        basis = f" (others measured {span})" if count else " (never measured)"
        parts.append(f"{name} {round(percent):+d}%{basis if abs(percent) >= _MINOR_PERCENT else ''}")
    return f"Simulated: {', '.join(parts)}." if parts else ""


def legend_of(advice: "Advice") -> str:
    """Return the legend for the table of setups."""
    has_executor = advice.options[-1].framework != advice.job["framework"] and advice.advised > 0
    return (
        "Estimated by simulation, with 80% ranges. * is the advice. ~ is within the error."
        + " Libra's executor is compared with *." * has_executor
    )


def diagnosis_table(fit: dict[str, Any]) -> list[list[str]]:
    """Return a text table, header first, of each stage's logged, expected and unexplained seconds."""
    rows = [["stage", "logged s", "expected s", "unexplained s"]]
    for row in fit["diagnosis"]:
        times = (row["logged_s"], row["expected_s"] or None, max(0.0, round(row["unexplained_s"], 1)) or None)
        name = "each validation" if row["stage"] == "validation" else row["stage"]
        rows.append([name, *("-" if each is None else f"{each:,.1f}" for each in times)])
    return rows


def number(value: float | None) -> str:
    """Format a number with fewer decimals the larger it is, or return "" for None."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}" if value >= 1 else f"{value:.2g}"
