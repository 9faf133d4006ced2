"""A finished sweep that is repeated keeps its report, unless that would differ from a new one."""

import pytest

from sim.cli.main import main
from sim.results.report import build
from tests.system.tiny import write_experiment

pytestmark = pytest.mark.renders

SWEEP = "sweep tiny.yaml --policy least_connections --policy round_robin --out out --jobs 1 --record summary"


@pytest.fixture
def reports(tmp_path, monkeypatch):
    """Call the sweep, and return whether it made a report. Drawing is left out, since it takes seconds."""
    write_experiment(tmp_path)
    monkeypatch.chdir(tmp_path)
    made = []
    monkeypatch.setattr(build, "sweep_pictures", lambda sweep: made.append(sweep) or [])

    def call(*options):
        made.clear()
        assert main([*SWEEP.split(), *options]) == 0
        return bool(made)

    return call


def test_a_finished_sweep_prints_its_result_without_simulating_or_drawing(reports, monkeypatch, capsys):
    assert reports("--seeds", "2")
    first = capsys.readouterr()
    monkeypatch.delattr("simpy.Environment.__init__")  # No simulation can run without it.
    assert not reports("--seeds", "2")
    again = capsys.readouterr()
    assert again.out == first.out
    assert "report: out/report.html" in again.err
    assert not reports("--seeds", "2", "--details")
    assert len(capsys.readouterr().out) > len(first.out)


def test_the_report_follows_the_cells_and_replaces_what_is_lost_or_edited(reports, tmp_path):
    assert reports()
    assert not reports("--seeds", "2", "--no-report")
    assert reports("--seeds", "2")
    (tmp_path / "out/tables/cells.csv").unlink()
    assert reports("--seeds", "2")
    (tmp_path / "out/report.html").write_text("mine")
    assert reports("--seeds", "2")
    assert main(["report", "out"]) == 0
    assert reports("--seeds", "2")
    assert not reports("--seeds", "2")
