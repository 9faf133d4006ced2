"""Runs a check of the kernels as a program, in a Python that has Triton."""

import json
import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]


def last_line(python, module, *arguments, **variables):
    """Return the JSON in the last line that the module prints."""
    command = [python, "-m", module, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return json.loads(done.stdout.splitlines()[-1])
