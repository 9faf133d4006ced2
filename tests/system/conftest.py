"""Fixtures that several system tests need."""

import pytest

from sim.cli.main import main
from tests.support.examples import IS_SOAK
from tests.system.tiny import files_below


@pytest.fixture(autouse=True)
def _blank_pictures(request, monkeypatch):
    """Reports make their plots but do not lay out or render them, unless the test is marked `renders`."""
    if not (IS_SOAK or request.node.get_closest_marker("renders")):
        monkeypatch.setattr("sim.results.report.parts.fix_layout", lambda _: None)
        monkeypatch.setattr("sim.results.report.parts.png_bytes", lambda _: b"\x89PNG")
        monkeypatch.setattr("sim.results.report.parts.svg_bytes", lambda _: b"<svg/>")


@pytest.fixture
def unexplained(monkeypatch):
    """Searches skip their gain's causes, range and verdict, and `trainable.yaml`: most of a small search's time."""
    monkeypatch.setattr("sim.searches.stages.Stages.explain", lambda *_: None)


@pytest.fixture
def refused(tmp_path, monkeypatch, capsys):
    """Runs the command line in a fresh folder and returns the single line of its complaint.

    Demands exit status 2, silence on stdout and nothing new, changed or missing on disk.
    """
    monkeypatch.chdir(tmp_path)

    def run(*argv) -> str:
        before = files_below(tmp_path)
        capsys.readouterr()
        assert main([str(part) for part in argv]) == 2
        captured = capsys.readouterr()
        assert files_below(tmp_path) == before
        assert captured.out == ""
        lines = captured.err.splitlines()
        assert len(lines) == 1, captured.err
        assert lines[0].startswith("error: ")
        return lines[0].removeprefix("error: ")

    return run
