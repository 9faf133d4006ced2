"""No backend keeps activations between steps, where colocated engines need the memory."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def test_no_backend_keeps_activations_between_steps(tmp_path):
    command = [sys.executable, "-m", "tests.support.idle_memory", tmp_path]
    env = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    copies = json.loads(done.stdout.splitlines()[-1])
    assert len(copies) == 8
    assert copies == dict.fromkeys(copies, 0)
