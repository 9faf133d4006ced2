"""Links, anchors, source paths and module names in the documentation exist."""

import re
from pathlib import Path

import pytest

from tools.figures import pages

ROOT = Path(__file__).resolve().parents[2]
PAGES = pages()
FOLDERS = "libra|sim|executor|benchmarks|tools|tests|docs|experiments|configs|scripts|examples|notebooks"

pytestmark = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page):
    """The anchors that GitHub gives to the page's headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_and_anchors_exist(page):
    broken = []
    for link in re.findall(r"\]\(([^):\s]+)\)", prose(page)):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_source_paths_exist(page):
    text = page.read_text()
    paths = {path.rstrip("./") for path in re.findall(rf"(?<![\w/.-])(?:{FOLDERS})/[\w./*-]+", text)}
    assert [path for path in paths if not any(ROOT.glob(path.replace("NAME", "*")))] == []
    assert "../shared" not in text


def test_commands_name_modules_that_exist(page):
    for module in re.findall(rf"python -m ((?:{FOLDERS})(?:\.\w+)*)", page.read_text()):
        path = ROOT / module.replace(".", "/")
        assert path.with_suffix(".py").exists() or (path / "__main__.py").exists(), module
