"""The rules of verdicts and distortion, and that searches and the benchmark follow them."""

from math import nan

import pandas as pd
import pytest

from libra.job.findings.margins import least_certain
from sim.benchmarking.result import BenchmarkResult, Outcome
from sim.benchmarking.suite import Scenario
from sim.results.judging import distorts_more, judge, outcome_of
from sim.runner.measuring import Measurement
from sim.searches.halving import Standings
from sim.searches.report import _tie


def metrics(length=1000, discarded=0, tokens=10_000):
    """Return the metrics of a run on 100 prompts, whose offered samples have 1,000 tokens on average."""
    return {
        "num_trained": 100 - discarded,
        "num_trained_prompts": 100 - discarded,
        "num_discarded_prompts": discarded,
        "trained_length_mean": length,
        "length_bias": length / 1000 - 1,
        "trained_output_tokens": tokens,
        "trained_tokens_per_s": tokens,
        "makespan_s": 1.0,
        "num_train_steps": 1.0,
    }


def pairs_of(rates, given=(10_000, 10_100, 9_900), train_gpus=4, **changes):
    """Pair the variant's throughputs with the baseline's. Other training GPUs give a margin of 18 %."""

    def measured(rate, seed, train_gpus, **changes):
        manifest = {"config": {"train_gpus": train_gpus}, "cost_error": {"percent": 27, "engine_percent": 5}}
        return Measurement(
            metrics(tokens=rate, **changes) | {"makespan_s": seed, "step_s": 1 / rate}, "", manifest
        )

    both = enumerate(zip(given, rates, strict=True), 1)
    return [(measured(a, seed, 4), measured(b, seed, train_gpus, **changes)) for seed, (a, b) in both]


def scaled(factor, **options):
    return pairs_of([factor * each for each in (10_000, 10_100, 9_900)], **options)


@pytest.mark.parametrize(
    ("changes", "is_other"),
    [
        ({"length": 1031}, True),
        ({"length": 969}, True),
        ({"length": 1029}, False),
        ({"length": 971}, False),
        ({"discarded": 3}, True),
        ({"discarded": 1}, False),
    ],
)
def test_longer_shorter_and_discarded_samples_are_other_data(changes, is_other):
    plain, changed = metrics(), metrics(**changes)
    assert judge(scaled(1.1, **changes)).verdict == ("better, other data" if is_other else "better")
    assert distorts_more(plain, changed) == is_other
    assert not distorts_more(changed, plain)


@pytest.mark.parametrize(
    ("factor", "options", "final"),
    [
        (1.17, {}, "too close to call"),
        (1 / 1.17, {}, "too close to call"),
        (1 / 1.19, {}, "worse, other data"),
        (1.19, {}, "better, other data"),
        (1.19, {"range_percent": (-1, 40)}, "too close to call"),
        (1.1, {"range_percent": (2, 20), "has_margin": False}, "better, other data"),
        (1.1, {"unequal_work": "they refused different numbers of prompts"}, "unequal work"),
    ],
)
@pytest.mark.parametrize("metric", ["trained_tokens_per_s", "step_s"])
def test_unequal_work_comes_before_the_margin_and_the_margin_before_the_data(factor, options, final, metric):
    found = judge(scaled(factor, train_gpus=2, length=1100), metric, **options)
    assert found.verdict == final
    assert bool(found.caveat) == (final in ("too close to call", "unequal work"))


@pytest.mark.parametrize(
    ("rates", "is_gain"),
    [
        ([103, 206, 309], False),  # The interval of the differences 3, 6 and 9 includes zero.
        ([106, 206, 306.5], True),
        ([100.01, 200.01, 300.01], False),  # The lead would print as 0.0 %.
        ([95, 260, 310], True),
        ([90, 190, 290], False),
        ([103], False),
        ([106], True),
    ],
)
def test_a_small_lead_is_acted_on_only_if_the_seeds_confirm_it(rates, is_gain):
    assert judge(pairs_of(rates, given=[100, 200, 300][: len(rates)])).is_gain == is_gain


@pytest.mark.parametrize(("rate", "verdict"), [(10_400, "undecided"), (10_700, "better")])
def test_one_pair_of_estimates_has_the_interval_of_their_errors(rate, verdict):
    (pair,) = pairs_of([rate], given=[10_000])
    for each, high in zip(pair, (1.03, 1.04), strict=True):
        each.metrics.update(is_estimate=1, job_hours=1, job_hours_high=high)
    found = judge([pair])
    assert found.statistics["high"] - found.statistics["difference"] == pytest.approx(0.05 * rate)
    assert found.verdict == verdict


@pytest.mark.parametrize(
    ("verdict", "change", "half_width", "outcome"),
    [
        ("better", 2.0, 1.0, "won"),
        ("worse", -2.0, 1.0, "lost"),
        ("too close to call", 2.0, 1.0, "undecided"),
        ("too close to call", 0.5, 0.1, "tied"),
        ("undecided", 0.5, 2.0, "undecided"),
        ("equal", 0.0, nan, "tied"),
    ],
)
def test_a_win_needs_a_plain_verdict_and_one_percent(verdict, change, half_width, outcome):
    assert outcome_of(verdict, change, half_width) == outcome


@pytest.mark.parametrize(
    ("tokens", "is_tied"), [((9_950, 9_950), True), ((9_800, 9_800), False), ((9_950,), False)]
)
def test_a_search_names_a_runner_up_of_the_last_round_that_is_as_fast(tokens, is_tied):
    runs = {"winner": (10_000, 10_000), "copy": (10_000, 10_000), "second": tokens}
    standings = Standings(
        {name: [Measurement(metrics(tokens=n)) for n in each] for name, each in runs.items()}
    )
    assert _tie(standings) == "it ties with the runner-up, which is only 0.5 % slower: second" * is_tied


@pytest.mark.parametrize(
    ("changes", "distortion", "is_marked"),
    [
        ({"length": 1040}, 0.04, True),
        ({"length": 960}, 0.04, True),
        ({"length": 1020}, 0.02, False),
        ({"length": 980, "discarded": 1}, 0.03, True),
    ],
)
def test_the_benchmark_counts_length_bias_and_untrained_samples(tmp_path, changes, distortion, is_marked):
    scenario = Scenario("tiny", 0, 100, {}, (0, 1), "split")
    runs = {"sync": metrics(), "mine": metrics(tokens=20_000, **changes)}
    outcomes = [Outcome(name, scenario, False, "finished", runs=pd.DataFrame([runs[name]])) for name in runs]
    result = BenchmarkResult(outcomes, "mine", tmp_path)
    assert result.frame["distortion"].tolist() == pytest.approx([0, distortion])
    assert ("2.00*" in str(result)) == is_marked
    assert result.over_best("sync").isna().all() == is_marked


def test_of_equal_step_errors_the_larger_error_of_the_engines_counts():
    measured, analytic = ({"percent": 27, "engine_percent": each} for each in (5, 13))
    assert least_certain([measured, analytic]) == least_certain([analytic, measured]) == analytic
