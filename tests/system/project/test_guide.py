"""The guide stays short, and its examples run as written and print what the pages show.

tests/real/test_guide.py has the examples that train.
"""

import re

import pytest
import yaml

import libra
import sim
from benchmarks.publishing.store import read_results
from benchmarks.studies.recipe import SEARCH_OPTIONS
from sim.cli.commands import QUICKSTART
from sim.cli.main import _parser
from tools.examples import ROOT, Block, follow, missing_output, section

TUTORIAL = "docs/start.md"
GUIDE = {
    "start": ["2.", "3."],
    "concepts": ["Events"],
    "workloads": ["The job file", "Several tasks", "An agent that", "Check the job"],
    "policies": ["A router", "Compare it", "An admission policy", "Test it"],
    "clusters": ["Add the cluster"],
    "evidence": [],
}
"""The sections of each page whose examples need no real engine. The tutorial's search has a test of its own."""
OTHER_PAGES = {
    "how-to/policies": None,
    "how-to/comparing": None,
    "how-to/benchmark": None,
    "reference/workloads": None,
    "reference/mechanisms": None,
    "studies/checks": "Repeat a check",
}


def num_words(path):
    """Count what a reader sees, code included, without the marks of figures and the targets of links."""
    text = re.sub(r"<!--.*?-->|\]\([^)]*\)", "", path.read_text(encoding="utf-8"))
    return sum(any(map(str.isalnum, word)) for word in text.split())


def test_a_newcomer_has_seven_pages_of_fewer_than_9000_words():
    pages = list((ROOT / "docs").glob("*.md"))
    assert {page.stem for page in pages} == set(GUIDE)
    assert sum(map(num_words, [ROOT / "README.md", *pages])) < 9000


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("page", [page for page, headings in GUIDE.items() if headings])
def test_a_page_of_the_guide(page, tmp_path):
    follow([*section(TUTORIAL, "1."), section("docs/policies.md", "A router")[0]], tmp_path)
    blocks = [each for heading in GUIDE[page] for each in section(f"docs/{page}.md", heading)]
    printed = follow(blocks, tmp_path)
    assert printed
    assert missing_output(blocks, printed) == []
    if page == "workloads":
        assert sim.check(tmp_path / "simulated.yaml").simulated_only


@pytest.mark.timeout(1200)
def test_the_tutorials_search(tmp_path):
    blocks = [*section(TUTORIAL, "1."), *section(TUTORIAL, "4.")]
    assert missing_output(blocks, follow(blocks, tmp_path)) == []
    assert (tmp_path / "runs/agent-search/report.html").exists()


def test_the_guide_shows_the_tutorials_own_files():
    folder = ROOT / "examples/agent_tutorial"
    shipped = yaml.safe_load((folder / "experiment.yaml").read_text())
    del shipped["description"]
    assert yaml.safe_load(section("docs/workloads.md", "The job file")[0].text) == shipped
    assert (folder / "turns.csv").read_text().startswith(section(TUTORIAL, "2.")[0].text)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "page",
    # The tests in tests/system/benchmark enter routers on a smaller suite.
    OTHER_PAGES,
)
def test_the_opening_example(page, tmp_path):
    (tmp_path / "rollouts.csv").symlink_to(ROOT / "examples/tutorial/rollouts.csv")
    for name in ("libra", "benchmarks"):
        (tmp_path / name).symlink_to(ROOT / name)
    follow(section("docs/how-to/policies.md", "Move a long response")[:1], tmp_path)
    blocks = section(f"docs/{page}.md", OTHER_PAGES[page])
    assert any(each.language == "text" for each in blocks)
    assert missing_output(blocks, follow(blocks, tmp_path)) == []


def test_the_readme_the_makefile_and_the_study_have_the_same_search():
    command, shown = section("README.md", "An example")
    assert command.text.strip() == f"libra search {QUICKSTART}"
    assert f"-m sim search {QUICKSTART} --fresh\n" in (ROOT / "Makefile").read_text()
    args = _parser("search", "libra").parse_args(["search", *QUICKSTART.split()])
    assert {name: getattr(args, name) for name in SEARCH_OPTIONS} == SEARCH_OPTIONS
    assert shown.text.strip() == f"winner: {read_results()['recipe'].values['winner']}"


@pytest.mark.timeout(1200)
def test_the_quickstart_gains_what_its_study_says_and_its_winner_can_be_trained(tmp_path):
    check = Block("bash", "", "libra executor check runs/skyrl_r2e_gym-search/best.yaml --plan-only")
    blocks = [*section("README.md", "An example"), check]
    printed = follow(blocks, tmp_path)
    assert missing_output(blocks, printed) == []
    assert read_results()["recipe"].values["verdict"] in printed, "run: python -m benchmarks.publish recipe"


def test_the_architecture_page_is_short_and_names_files_that_exist():
    page = ROOT / "ARCHITECTURE.md"
    assert num_words(page) < 1400
    paths = re.findall(r"`((?:libra|sim|executor|tests)/[^`]*)`", page.read_text(encoding="utf-8"))
    assert len(paths) > 20
    assert [path for path in paths if not (ROOT / path).exists()] == []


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
