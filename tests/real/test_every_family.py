"""The trial of every causal architecture that transformers and vLLM share; see `tests.support.family_trial`."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.family_trial import MANUAL, ROWS, table

pytestmark = [pytest.mark.real, pytest.mark.timeout(7200)]


def verdicts_of(folder, *model_types):
    command = [sys.executable, "-m", "tests.support.family_trial", folder, *model_types]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-6000:]
    verdicts = json.loads((folder / "verdicts.json").read_text())
    assert not [line for line in done.stdout.splitlines() if {"wrong", "traceback"} & {*line.split()[2:3]}]
    assert {each for both in verdicts.values() for each in both} <= {"exact", "refused", "unserved"}
    return verdicts


def test_a_family_of_each_row_of_the_manual_is_exact_or_refused_as_it_says(tmp_path):
    rows = dict(re.findall(r"(?m)^\| (.*) \(\d+\) \| (.*) \|$", MANUAL.read_text()))
    drawn = {name: rows[name].split(", ")[0] for name in ROWS}
    found = re.findall(r"(?m)^\| (.*) \(1\) \| (.*) \|$", table(verdicts_of(tmp_path, *drawn.values())))
    assert dict(found) == drawn


@pytest.mark.soak
def test_every_family_is_exact_or_refused_and_the_manual_says_which(tmp_path):
    verdicts = verdicts_of(tmp_path)
    assert list(verdicts.values()).count(["exact", "exact"]) >= 40
    assert table(verdicts) in MANUAL.read_text()
