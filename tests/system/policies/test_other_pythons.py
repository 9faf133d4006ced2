"""A user's policy or reward reaches another version of Python, and is not taken for changed code there."""

import json
import subprocess
from pathlib import Path

import pytest

import sim
from libra.core.errors import UserError
from tests.support.other_pythons import NEWEST, OLDEST, THIS, python_of, with_libra
from tests.system.policies import test_own_policies

experiment, notebook = test_own_policies.experiment, test_own_policies.notebook
VERSIONS = list(dict.fromkeys([OLDEST, THIS, NEWEST]))
OTHER = OLDEST if THIS == NEWEST else NEWEST
CELLS = [
    """\
import statistics
from dataclasses import dataclass
from libra.api import Placement

@dataclass(frozen=True)
class Config:
    chunk: int = 4096

class Base:
    def __init__(self, config: Config, rng):
        self.placement = Placement(self.choose, max_tokens=config.chunk)
    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)
""",
    "def reason(): return 'an earlier definition'",
    "def reason(): return f'fewest of {statistics.mean([1, 3])}'",
    """\
class Rebalance(Base):
    def choose(self, trajectory, view):
        least = view.least_turns()  # A comment.
        return least and (least[0], reason())
""",
]
ONE_CELL = "\n".join(CELLS)
SWEEP = """
import sim
small = {"total_steps": 1, "batch_size": 16, "workload.environment.num_tasks": 10}
sim.sweep("agent_tutorial", [Rebalance], seeds=1, jobs=1, out="sweep", set=small, record="full")
"""
IN_JUPYTER = """
import json, sys, nbclient, nbformat
cells = list(map(nbformat.v4.new_code_cell, json.loads(sys.argv[1])))
nbclient.NotebookClient(nbformat.v4.new_notebook(cells=cells)).execute()
"""
REPLAY_AND_SUBMIT = """
import sys, sim
from executor.cli.main import main
for folder in sys.argv[1:]:
    replayed = sim.replay(folder, trust_code=True)
    assert replayed.num_actions and not replayed.difference, replayed
    assert main(["submit", folder, "--cell", "policy=Rebalance", "--dry-run"]) == 0
"""


def under(version, *words, cwd="."):
    """Run that version of Python, and return what it wrote to stdout and then to stderr."""
    variables = with_libra() | {"IPYTHONDIR": str(Path("ipython").absolute())}
    done = subprocess.run(
        [python_of(version), *words], cwd=cwd, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def manifest_of(folder):
    (file,) = Path(folder).glob("sweep/cells/*/manifest.json")
    return json.loads(file.read_bytes())


def libraries_of(manifest):
    return {name: version for name, version in manifest["packages"].items() if name != "python"}


@pytest.mark.installs
@pytest.mark.timeout(900)
def test_a_sweep_of_a_jupyter_cell_replays_continues_and_submits_under_every_other_python(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    cells = [*CELLS[:2], f"%%time\n{CELLS[2]}", CELLS[3], SWEEP]
    for version in VERSIONS:
        Path(version).mkdir()
        under(version, "-c", IN_JUPYTER, json.dumps(cells), cwd=version)
    manifests = {version: manifest_of(version) for version in VERSIONS}
    assert [each["packages"]["python"][:4] for each in manifests.values()] == VERSIONS
    # Sweeps may reuse cells across versions of Python only because those give the same records.
    for key in ("policies", "files"):
        assert [each[key] for each in manifests.values()] == [manifests[THIS][key]] * len(VERSIONS)
    for version in VERSIONS:
        others = [f"{each}/sweep" for each in VERSIONS if each != version]
        assert under(version, "-c", REPLAY_AND_SUBMIT, *others).count("#SBATCH --job-name") == len(others)
    Path("script.py").write_text("\n".join([*CELLS, SWEEP]))
    for first, then in ((OLDEST, NEWEST), (NEWEST, OLDEST)):
        assert libraries_of(manifests[first]) == libraries_of(manifests[then])
        under(then, "../script.py", cwd=first)
        assert manifest_of(first) == manifests[first]
        assert not Path(first, "sweep/earlier").exists()


@pytest.mark.installs
def test_an_imported_policy_reaches_another_python(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("router.py").write_text(ONE_CELL)
    Path("compare.py").write_text(f"from router import Rebalance\n{SWEEP}")
    under(OTHER, "compare.py")
    assert "#SBATCH" in under(THIS, "-c", REPLAY_AND_SUBMIT, "sweep")


@pytest.mark.installs
def test_a_search_keeps_the_source_of_its_policy_for_another_python(experiment, notebook):
    sim.search(experiment, notebook(ONE_CELL).Rebalance, out="search", candidates=2, seeds=1, jobs=1)
    (listing,) = Path("search").glob("*.py.txt")
    assert "class Rebalance(Base):\n    def choose(self, trajectory, view):" in listing.read_text()
    assert not [file for file in Path("search").rglob("*.pickle") if b"marshal" in file.read_bytes()]
    under(OTHER, "-m", "libra", "check", "search/best.yaml")


@pytest.mark.installs
def test_a_lazy_import_is_no_shared_state(experiment):
    Path("router.py").write_text("lazy " + ONE_CELL)
    sweep = "sim.sweep('tiny.yaml', [router.Rebalance], jobs=1, out='sweep')"
    under(NEWEST, "-c", "import sim, router; sim.check_policy(router.Rebalance)")
    assert "keeps state" not in under(NEWEST, "-c", f"import sim, router; {sweep}; {sweep}")
    assert not Path("sweep/earlier").exists()


@pytest.mark.installs
def test_a_sweep_says_why_it_repeats_a_policy_without_source_under_another_python(experiment):
    code = f"import sim; exec({ONE_CELL!r}); sim.sweep('tiny.yaml', [Rebalance], out='sweep')"
    under(OLDEST, "-c", code)
    assert f"has no source, and is known only by bytecode of Python {OLDEST}" in under(NEWEST, "-c", code)


@pytest.mark.installs
def test_a_script_replaces_a_run_that_has_its_policy_only_as_another_pythons_bytecode(experiment, notebook):
    under(OTHER, "-c", f"import sim; exec({ONE_CELL!r}); sim.run('tiny.yaml', Rebalance, out='run')")
    first = Path("run/manifest.json").read_bytes()
    with pytest.raises(UserError, match=f"was saved as bytecode of Python {OTHER}"):
        sim.replay("run", trust_code=True)
    cell = notebook(f"{ONE_CELL}\nclass Unrelated(Rebalance): pass")
    with pytest.raises(UserError, match="exists already"):
        sim.run(experiment, cell.Unrelated, out="run")
    sim.run(experiment, cell.Rebalance, out="run")
    assert sim.replay("run", trust_code=True).difference == ""
    assert Path("run/earlier/1/manifest.json").read_bytes() == first
    with pytest.raises(UserError, match="exists already"):
        sim.run(experiment, cell.Rebalance, out="run")
