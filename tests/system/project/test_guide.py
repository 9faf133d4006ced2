"""The example that opens each chapter of the guide runs as written, and prints what the chapter shows.

tests/real/test_guide.py has the examples that train, and tests/unit/executor/startup/test_site.py the Slurm job.
"""

import pytest
import yaml

import libra
from benchmarks._results.store import read_results
from tests.support.examples import soak_except
from tools._examples import ROOT, Block, follow, missing_output, section

SIMULATED = ["concepts", "policies", "comparing", "benchmark", "workloads", "mechanisms", "evidence"]
TUTORIAL = "docs/start.md"


def test_every_chapter_has_a_test():
    assert {page.stem for page in (ROOT / "docs").glob("*.md")} == {
        *SIMULATED,
        "start",
        "training",
        "clusters",
    }


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("chapter", SIMULATED)
def test_the_opening_example(chapter, tmp_path):
    (tmp_path / "rollouts.csv").symlink_to(ROOT / "examples/tutorial/rollouts.csv")
    for name in ("libra", "benchmarks"):
        (tmp_path / name).symlink_to(ROOT / name)
    follow(section(TUTORIAL, "3."), tmp_path)
    blocks = section(f"docs/{chapter}.md", "Repeat a check" if chapter == "evidence" else None)
    assert any(each.language == "text" for each in blocks)
    assert missing_output(blocks, follow(blocks, tmp_path)) == []


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("option", soak_except([" --no-choices", ""], 0))
def test_the_readmes_search_is_the_quickstart_and_gains_what_its_study_says(tmp_path, option):
    command, _ = blocks = section("README.md", "Find the fastest")
    assert (
        f"-m sim {command.text.removeprefix('libra ').strip()} --fresh\n" in (ROOT / "Makefile").read_text()
    )
    printed = follow([command._replace(text=command.text.strip() + option)], tmp_path)
    assert missing_output(blocks, printed) == []
    assert read_results()["search"].values["verdict"] in printed, (
        "run: python -m benchmarks.studies search --publish"
    )


def test_the_readme_names_the_winner_and_the_cause_of_its_study():
    search = read_results()["search"]
    _, shown = section("README.md", "Find the fastest")
    assert shown.text.strip() == f"winner: {search.values['winner']}"
    assert search.values["main_change"].startswith("replicas 2 x TP 4"), "rewrite the README's first screen"


def test_the_tutorial_goes_from_a_table_to_the_cause_of_a_win(tmp_path):
    blocks = [each for step in "2345" for each in section(TUTORIAL, f"{step}.")]
    # The example of workloads.md runs a whole search on this table.
    blocks[-1] = blocks[-1]._replace(text=blocks[-1].text.strip() + " --show-config")
    assert missing_output(blocks, follow(blocks, tmp_path)) == []
    assert (tmp_path / "runs/routers/report.html").exists()


@pytest.mark.parametrize(("step", "name"), [("2.", "experiment.yaml"), ("6.", "cpu.yaml")])
def test_the_notebooks_use_the_tutorials_experiments(step, name):
    (shown,) = (each.text for each in section(TUTORIAL, step) if each.language == "yaml")
    assert yaml.safe_load(shown) == yaml.safe_load((ROOT / "examples/tutorial" / name).read_text())


def test_a_failed_command_and_other_output_are_noticed(tmp_path):
    blocks = [Block("bash", "", "echo 'one   two'"), Block("text", "", "one two"), Block("text", "", "one 2")]
    assert missing_output(blocks, follow(blocks, tmp_path)) == ["one 2"]
    with pytest.raises(RuntimeError, match="false"):
        follow([Block("bash", "", "false\ntrue")], tmp_path)


def test_the_citation_and_the_upgrade_page_name_this_version():
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert citation["version"] == libra.__version__
    minor = libra.__version__.rpartition(".")[0]
    assert f"This is version {minor}." in (ROOT / "docs/reference/upgrading.md").read_text()
