"""What only a real Jupyter kernel shows."""

import json
import subprocess
import sys
from pathlib import Path

from tests.system.tiny import write_experiment

ROOT = Path(__file__).parents[3]
PICTURES_OF_CELLS = {
    "import sim, matplotlib.pyplot as plt\nrun = sim.run('tiny.yaml')": 0,
    "run.plot_gantt()\nrun.plot_utilisation()\nplt.show()": 2,
    "run.plot_pools()": 1,
    "from libra.results.plots.style import png_bytes\nexported = png_bytes(run.plot_pools())": 0,
}


def test_a_cell_shows_each_of_its_charts_once(tmp_path, monkeypatch):
    write_experiment(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # The notebook is written by hand, because importing nbformat takes seconds.
    empty = {"cell_type": "code", "execution_count": None, "metadata": {}, "outputs": []}
    cells = [empty | {"source": source} for source in PICTURES_OF_CELLS]
    notebook = {"cells": cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4}
    Path("cells.ipynb").write_text(json.dumps(notebook))
    command = [sys.executable, "-c", "from nbclient.cli import main; main()", "--inplace", "cells.ipynb"]
    subprocess.run(command, check=True, capture_output=True)
    cells = json.loads(Path("cells.ipynb").read_text())["cells"]
    shown = [sum("image/png" in output.get("data", {}) for output in cell["outputs"]) for cell in cells]
    assert shown == list(PICTURES_OF_CELLS.values())
