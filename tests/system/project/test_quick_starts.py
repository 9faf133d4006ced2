"""A call imports only what it uses, since the imports take longer than a small simulation."""

import os
import subprocess
import sys
from pathlib import Path

from tests.system.tiny import write_experiment

ROOT = Path(__file__).parents[3]
SCRIPT = """
import gc, sys, sim

def loaded(step):
    heavy = ("pandas", "sim.sweeps.execute", "sim.search", "matplotlib")
    print("after", step, *(each for each in heavy if each in sys.modules))

collector = gc.get_threshold(), gc.get_freeze_count()
str(sim.check("tiny.yaml"))
loaded("check")
run = sim.run("tiny.yaml")
str(run)
loaded("run")
run._repr_html_(), run.turns
loaded("table")
str(sim.sweep("tiny.yaml", ["least_connections", "round_robin"]))
loaded("sweep")
run.plot_steps()
loaded("plot")
assert (gc.get_threshold(), gc.get_freeze_count()) == collector
"""


def test_plots_sweeps_and_the_search_are_imported_when_they_are_used(tmp_path):
    write_experiment(tmp_path)
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        "after check",
        "after run",
        "after table pandas",
        "after sweep pandas sim.sweeps.execute",
        "after plot pandas sim.sweeps.execute matplotlib",
    ]
