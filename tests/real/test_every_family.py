"""The trial of every causal architecture that transformers and vLLM share; see `tests.support.family_trial`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.family_trial import MANUAL, table

pytestmark = [pytest.mark.real, pytest.mark.timeout(7200)]


def test_every_family_is_exact_or_refused_and_the_manual_says_which(tmp_path):
    command = [sys.executable, "-m", "tests.support.family_trial", tmp_path]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-6000:]
    verdicts = json.loads((tmp_path / "verdicts.json").read_text())
    assert not [line for line in done.stdout.splitlines() if {"wrong", "traceback"} & {*line.split()[2:3]}]
    assert {each for both in verdicts.values() for each in both} <= {"exact", "refused", "unserved"}
    assert list(verdicts.values()).count(["exact", "exact"]) >= 40
    assert table(verdicts) in MANUAL.read_text()
