"""A study's command refuses bad input in one line, and leaves no folder."""

import subprocess
import sys

import pytest

from benchmarks.publishing.store import ROOT


@pytest.mark.parametrize(
    ("out", "jobs", "said"),
    [("file/out", "1", "Not a directory"), ("out", "-1", "--jobs: is -1; give a whole number of 1 or more")],
)
def test_a_bad_option_of_a_study_is_named(tmp_path, out, jobs, said):
    (tmp_path / "file").touch()
    command = [sys.executable, "-m", "benchmarks.studies", "ranking", "--out", tmp_path / out, "--jobs", jobs]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert said in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
    assert [each.name for each in tmp_path.iterdir()] == ["file"]
