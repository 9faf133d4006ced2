"""A sweep or a search that is copied elsewhere opens, grows and starts there."""

import inspect
import shutil
import sys

import pytest

import sim
from executor.cli.main import main as executor_main
from libra.config.document import load_document
from libra.job.policies.snapshots import own_policies
from tests.support import study
from tests.support.study import JOB, SMALL

ROWS = "step,prompt_id,prompt_tokens,output_tokens\n" + "".join(
    f"{n // 32},{n // 4},50,{20 + 7 * n}\n" for n in range(64)
)
IN_A_CELL = inspect.getsource(study).replace("TailAwareRouter", "FromACell")


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (folder := tmp_path / "laptop" / "project").mkdir(parents=True)
    (folder / "moved_router.py").write_text(inspect.getsource(study))
    (folder / "rollouts.csv").write_text(ROWS)
    yield folder
    sys.modules.pop("moved_router", None)


def moved(folder, target):
    """As on another machine, where the original is neither on disk nor loaded."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(folder, target)
    sys.modules.pop("moved_router", None)
    return target


def router_in(project):
    return f"{project / 'moved_router.py'}:TailAwareRouter"


def made_at(sweep):
    return {
        cell.directory.name: (cell.directory / "manifest.json").stat().st_mtime_ns for cell in sweep.runs()
    }


@pytest.mark.parametrize("is_released", [False, True], ids=["today's", "of an earlier release"])
def test_the_arm_of_a_notebook_starts_from_a_moved_sweep(laptop, tmp_path, monkeypatch, is_released):
    main = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    exec(IN_A_CELL, vars(main))
    sim.sweep("reasoning", [main.FromACell], seeds=1, set=SMALL, out=laptop / "sweep", record="summary")
    del main.FromACell
    folder = moved(laptop / "sweep", tmp_path / "cluster" / "sweep")
    if is_released:
        (file,) = (folder / "jobs").glob("*.yaml")
        first, _, *rest = file.read_text().splitlines(keepends=True)
        file.write_text("".join([first, *rest]))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert executor_main(["check", str(folder), "--cell", "policy=FromACell", "--plan-only"]) == 0


def test_a_policys_file_is_used_where_it_came_along_and_its_snapshot_where_it_did_not(laptop, tmp_path):
    sweep = sim.sweep(
        "reasoning", [router_in(laptop)], seeds=1, set=SMALL, out=laptop / "sweep", record="summary"
    )
    digest, name = sweep.run().record.policies["routing"], sweep.job_file().relative_to(laptop)

    project = moved(laptop, tmp_path / "cluster" / "home" / "project")
    assert [kind for _, kind in own_policies(load_document(project / name))] == [router_in(project)]

    moved(project / "sweep", tmp_path / "scratch" / "sweep")
    shutil.rmtree(project)
    ((key, entry),) = own_policies(load_document(tmp_path / "scratch" / name)).items()
    assert key[1].startswith(str(tmp_path / "scratch" / "sweep" / "jobs"))
    assert entry.digest == digest


def test_a_moved_sweep_grows_and_still_notices_an_edit(laptop, tmp_path):
    def sweep_in(project, seeds):
        job = JOB | {"workload": project / "rollouts.csv", "n_samples": 4}
        return sim.sweep(job, [router_in(project)], seeds=seeds, out=project / "sweep", record="summary")

    before = made_at(sweep_in(laptop, 1))
    project = moved(laptop, tmp_path / "cluster" / "other_name")
    grown = made_at(sweep_in(project, 2))
    assert len(grown) == 2
    assert before.items() < grown.items()

    project = moved(project, tmp_path / "third")
    assert made_at(sweep_in(project, 2)) == grown
    (project / "rollouts.csv").write_text(ROWS.replace(",50,", ",60,"))
    assert made_at(sweep_in(project, 2)).items().isdisjoint(grown.items())


def test_a_moved_search_opens_runs_its_winner_and_resumes(laptop, tmp_path):
    def search_in(project):
        job = JOB | {"workload": project / "rollouts.csv", "n_samples": 4}
        options = {"candidates": 2, "steps": 2, "seeds": 1, "choices": False}
        return sim.search(job, router_in(project), out=project / "search", **options)

    first = search_in(laptop)
    rate = sim.run(first, record="summary").summary["trained_tokens_per_s"]
    project = moved(laptop, tmp_path / "cluster" / "project")
    trials = {each: each.stat().st_mtime_ns for each in project.glob("search/trials/cells/*/manifest.json")}

    opened = sim.SearchResult(project / "search")
    assert sim.run(opened, record="summary").summary["trained_tokens_per_s"] == rate
    assert search_in(project).winner == first.winner
    assert trials == {each: each.stat().st_mtime_ns for each in trials}
