"""Advice keeps its accuracy on the published runs, and ships with the constants and ranges that they give."""

import subprocess
from dataclasses import replace
from statistics import median

import pytest
import yaml

from benchmarks.frameworks import advice_sources
from benchmarks.frameworks.advice_fit import CONSTANTS, Predictor, Surrogate, response_of
from benchmarks.frameworks.advice_runs import kinds_of, ranges_of, scores_of, starred
from benchmarks.frameworks.advice_sources import DATA, runs_of
from libra.frameworks.fitted import COSTS
from sim.advice.request import read_inputs
from sim.advice.wording import PAIRS, RATIO, STEP
from tests.unit.sim.advice.jobs import script


@pytest.fixture(scope="module")
def runs():
    data = yaml.safe_load(DATA.read_text())
    return {run.name: run for source in data["sources"] for run in runs_of(source, data)}


@pytest.mark.parametrize(
    ("name", "filters", "generated"), [("14b-3", True, 3 * 8192), ("14b-9", True, 0), ("32b-5", False, 0)]
)
def test_the_h20_runs_have_the_dynamic_sampling_of_their_scripts(runs, tmp_path, name, filters, generated):
    source = read_inputs(runs[name].request(tmp_path)).source
    job = source.framework.read(source.settings)
    assert (job.filters, job.generated) == (filters, generated)


def test_a_fit_without_a_source_does_not_depend_on_its_times(runs, tmp_path):
    assert CONSTANTS.keys() == COSTS.keys()
    own, other = (response_of(runs[name], Predictor(runs[name], tmp_path)) for name in ("logic", "px-mem50"))
    doubled = {stage: 2 * seconds for stage, seconds in other.run.measured_s.items()}
    slower = replace(other, run=replace(other.run, measured_s=doubled))
    first, second = Surrogate([own, other]), Surrogate([own, slower])
    assert first.fit(other.run.source) == second.fit(other.run.source)
    assert first.fit()["eager"] < second.fit()["eager"]


def test_settings_are_extracted_from_a_clone_and_an_edit_of_them_is_found(tmp_path, monkeypatch, capsys):
    (clone := tmp_path / "owner" / "name").mkdir(parents=True)
    script(clone, {"algorithm.filter_groups.enable": True})
    git = ["git", "-C", clone, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "Add a script"]):
        subprocess.run([*git, *words], check=True)
    file = {"repository": "owner/name", "commit": "HEAD", "path": "run.sh"}
    source = {
        "name": "one",
        "gpu": "H100",
        "tokens": [9, 99],
        "files": {"a": file},
        "runs": {"r": {"file": "a"}},
    }
    data = yaml.safe_load(DATA.read_text()) | {"sources": [source]}
    (path := tmp_path / "runs.yaml").write_text(yaml.safe_dump(data))
    monkeypatch.setattr(advice_sources, "DATA", path)

    def status(*words):
        monkeypatch.setattr("sys.argv", ["advice_sources", str(tmp_path), *words])
        return advice_sources.main()

    assert (status("--write"), status()) == (0, 0)
    path.write_text(path.read_text().replace("filter_groups.enable=True", "filter_groups.enable=False"))
    assert status() == 1
    assert "one: a reads otherwise" in capsys.readouterr().out


@pytest.mark.timeout(1800)
def test_each_source_is_predicted_without_it():
    scores = scores_of()
    steps, pairs = scores.stages["step"], scores.pairs
    assert median(abs(each.percent) for each in steps) <= 20
    assert abs(median(each.percent for each in steps)) < 10
    assert median(abs(each.percent) for each in pairs) <= 10
    for own in (steps, pairs):
        assert 0.75 <= sum(each.is_covered for each in own) / len(own) <= 0.9
    assert [each.name for each in starred(pairs) if each.measured > 1] == []
    assert len(scores.misjudged) <= 0.1 * scores.num_runs
    assert scores.costs == pytest.approx(COSTS, rel=0.05, abs=1e-12)
    assert [pytest.approx(each, abs=0.02) for each in ranges_of([*steps, *pairs])] == [STEP, RATIO]
    assert kinds_of(pairs) == PAIRS
