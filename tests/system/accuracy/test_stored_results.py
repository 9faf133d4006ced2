"""A study that stores its raw figures has the result file that those figures give."""

from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

from benchmarks.publishing import suite
from benchmarks.publishing.store import ROOT, read_results
from benchmarks.quality.suite import shipped_outcomes
from benchmarks.studies import cpu_runs
from benchmarks.studies.mechanisms import summary as mechanisms
from benchmarks.studies.random_jobs import replanning
from benchmarks.studies.random_jobs import summary as random_jobs
from sim.benchmarking import shipped
from sim.benchmarking.result import BenchmarkResult

STUDIES = ROOT / "benchmarks/studies"
SUMMARIES = {
    "static_split": lambda: mechanisms.summary(pd.read_csv(STUDIES / "mechanisms/throughput.csv")),
    "random_jobs": lambda: random_jobs.summary(pd.read_csv(STUDIES / "random_jobs/ratios.csv")),
    "replanning": lambda: replanning.summary(pd.read_csv(replanning.TABLE)),
    "ranking": lambda: cpu_runs.ranking(Path(), 1),
    "learning": lambda: cpu_runs.learning(Path(), 1),
    "benchmark": lambda: suite.summary(
        BenchmarkResult(shipped_outcomes(), "", Path(), ties=shipped.read_ties())
    ),
}


@pytest.mark.parametrize("name", SUMMARIES)
def test_the_result_file_sums_up_the_stored_figures(name):
    stored = read_results()[name]
    assert replace(SUMMARIES[name](), inputs=stored.inputs) == stored
