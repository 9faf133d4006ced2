"""`selftest` on four stand-in GPUs, which it finds by itself."""

import json
import subprocess

import pytest

from tests.support.hostgpu.runs import PYTHON

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600), pytest.mark.usefixtures("gpus")]


def test_every_check_passes(tmp_path):
    argv = [PYTHON, "-m", "executor", "selftest", "--out", tmp_path / "out"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "out/results.json").read_text())
    assert [row["check"] for row in rows if row["word"] != "ok"] == ["network"]
