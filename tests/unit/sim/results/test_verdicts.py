"""The rules of verdicts and distortion, and that searches and the benchmark follow them."""

from math import nan

import pandas as pd
import pytest

from libra.config._findings.margins import least_certain
from sim._benchmark.result import BenchmarkResult, Outcome
from sim._benchmark.suite import Scenario
from sim.results._verdicts import DataDifference, distorts_more, final_verdict, outcome_of
from sim.runner.measuring import Measurement
from sim.search._report import _tie, confirm
from sim.search.halving import Standings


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


def against_plain(**changes):
    return DataDifference.of([(metrics(), metrics(**changes))])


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
    verdict, _ = final_verdict("better", 10.0, 0.0, against_plain(**changes))
    assert verdict == ("better, other data" if is_other else "better")
    assert distorts_more(plain, changed) == is_other
    assert not distorts_more(changed, plain)


@pytest.mark.parametrize(
    ("verdict", "change", "unequal", "final"),
    [
        ("better", 9.0, "", "too close to call"),
        ("worse", -9.0, "", "too close to call"),
        ("lower", -9.0, "", "too close to call"),
        ("undecided", 9.0, "", "undecided"),
        ("worse", -11.0, "", "worse, other data"),
        ("better", 9.0, "they refused different numbers of prompts", "unequal work"),
    ],
)
def test_unequal_work_comes_before_the_margin_and_the_margin_before_the_data(verdict, change, unequal, final):
    found, caveat = final_verdict(verdict, change, 10.0, against_plain(length=1100), unequal)
    assert found == final
    assert bool(caveat) == (final in ("too close to call", "unequal work"))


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
    ("changes", "verdict"),
    [
        ({"tokens": 10_500}, "too close to call"),
        ({"tokens": 9_500}, "too close to call"),
        ({"tokens": 8_000}, "worse"),
        ({"tokens": 12_000, "length": 1100}, "better, other data"),
    ],
)
def test_a_search_confirms_its_winner_by_the_rules_of_a_sweep(changes, verdict):
    given, best = [Measurement(metrics())] * 3, [Measurement(metrics(**changes))] * 3
    assert confirm("the experiment as given", given, best, 1, margin=10.0)["verdict"] == verdict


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
