"""Users' text stays text in batch scripts."""

import subprocess
from pathlib import Path

import pytest

from libra.config.document import load_document
from libra.core.errors import UserError
from libra.job.resolve import resolve
from libra.system.slurm.config import SlurmConfig
from libra.system.slurm.script import render
from tests.system.tiny import write_experiment


@pytest.mark.parametrize("name", ["my study\n", "two\nlines", "a\r\nb", "it's $HOME; #1", "ends in \\", "\n"])
def test_a_job_name_stays_on_its_line(name):
    script = render(SlurmConfig(), name, Path("log"), [], ["echo", "ran"])
    assert [line for line in script.splitlines() if not line.startswith("#")] == [
        "set -eo pipefail",
        "exec echo ran",
    ]
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("ran\n", "")


def test_a_log_path_with_a_line_break_is_refused():
    with pytest.raises(UserError, match=r"--output=.*has a line break"):
        render(SlurmConfig(), "name", Path("runs/a\nb/log"), [], ["true"])


def test_a_folded_experiment_name_loses_its_line_break(tmp_path):
    experiment = write_experiment(tmp_path, {"name": "my study\n"})
    assert resolve(load_document(experiment), {}).experiment.name == "my study"
