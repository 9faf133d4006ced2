"""The manual's figures are those of the studies' result files."""

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from benchmarks.publishing import store
from benchmarks.publishing.store import (
    ROOT,
    SIMULATOR,
    Result,
    _files,
    changed_inputs,
    hashes,
    publish,
    read_results,
)
from libra.core.errors import UserError
from tools.figures import BLOCK, END, VALUE, PageError, filled, pages

RESULTS = read_results()
MINE = Result(
    "mine",
    "python -m mine",
    "It is simulated.",
    {},
    ["`b` differs from `a` only in the router."],
    {"gain": "7 %"},
    {"arms": [["Arm", "Ratio"], ["`b`", "1.07"]]},
)
FIGURE = re.compile(
    r"(?<![\w.])\d[\d.,]*( ?%| times\b| ?x\b(?! TP| \()|fold\b)|(?<![\w.])\d\.\d\d(?![\w.]*\d)"
)
VERSION = r"(Python|vLLM|vLLM before|installs|emulated GPUs;) \d\.\d+( to \d\.\d+)?"
NO_RESULT = re.compile(rf"`[^`]*`|\]\([^)]*\)|95 % interval|{VERSION}|assumes 1.35 tokens")
"""Code, addresses, the level of the intervals, versions, and one default."""


def fill(text):
    return filled(text, "page.md", {"mine": MINE})


def prose(page):
    """Yield the lines of a page that are neither code nor generated."""
    is_skipped = False
    for line in (ROOT / page).read_text().splitlines():
        if line.startswith("```") or BLOCK.fullmatch(line) or line == END:
            is_skipped = not is_skipped
        elif not is_skipped:
            yield line


def typed_figures(lines):
    uncited = [line for line in lines if "](https://" not in line]
    return [found[0] for line in uncited for found in FIGURE.finditer(NO_RESULT.sub("", VALUE.sub("", line)))]


def test_every_page_agrees_with_the_result_files():
    texts = {str(page.relative_to(ROOT)): page.read_text() for page in pages()}
    outdated = [name for name, text in texts.items() if filled(text, name, RESULTS) != text]
    assert outdated == [], "run: python -m tools.references"


def test_every_study_states_its_method_on_one_page():
    text = "".join(page.read_text() for page in pages() if page.name != "CONTRIBUTING.md")
    assert sorted(name for kind, name in BLOCK.findall(text) if kind == "method") == sorted(RESULTS)


@pytest.mark.parametrize(
    "page", ["README.md", *sorted(f"docs/{each.name}" for each in ROOT.glob("docs/*.md"))]
)
def test_the_readme_and_the_guide_have_no_typed_speedup_or_error(page):
    assert typed_figures(prose(page)) == [], "mark each as a result, or link its source in its line"


def test_a_typed_figure_is_found_unless_it_is_cited():
    lines = ["It gains 7 %, or 1.3 times, and reaches 0.95.", "[A paper](https://example.org) reports 9 %."]
    assert typed_figures([*lines, "It gains <!--=mine.gain-->7 %<!--=--> on 4 x TP 2."]) == [
        "7 %",
        "1.3 times",
        "0.95",
    ]


def test_the_gain_of_built_in_is_credited_to_all_its_parts():
    (settings,) = (line for line in RESULTS["benchmark"].differences if line.startswith("`built_in`"))
    words = {"stream_training": "streaming", "start_ahead": "prewarm", "scheduling": "cmlfq_cost"}
    assert re.findall(r"`(\w+)[\w.]*:", settings) == list(words)
    claims = [
        line for page in pages() for line in page.read_text().splitlines() if "benchmark.built_in_" in line
    ]
    assert claims
    assert all(word in line.lower() for line in claims for word in words.values())


def test_values_tables_and_methods_are_replaced_and_all_else_stays():
    code = "```\n<!-- table other.name -->\n```\n"
    page = f"It gains <!--=mine.gain-->9 %<!--=-->.\n<!-- table mine.arms -->\nold\n{END}\n{code}"
    assert fill(page) == (
        "It gains <!--=mine.gain-->7 %<!--=-->.\n"
        f"<!-- table mine.arms -->\n\n| Arm | Ratio |\n|---|---|\n| `b` | 1.07 |\n\n{END}\n{code}"
    )
    method = fill(f"<!-- method mine -->\n{END}")
    assert "`python -m mine` gives these figures. It is simulated." in method
    nested = filled(method, "docs/studies/page.md", {"mine": MINE})
    assert "[The result file](../../benchmarks/results/mine.json)" in nested
    assert fill(method) == method


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("It is <!--=mine.gian-->7 %<!--=-->", "no study has the result mine.gian; known: mine.gain"),
        (f"<!-- table yours.arms -->\n{END}", "no study has the result yours.arms"),
        (f"<!-- table mine.arms -->\ntext\n<!-- method mine -->\n{END}", "this block has no end"),
        ("It is <!--=mine.gain-->7 %", "<!--=mine.gain--> is not part of a whole mark"),
        ("<!-- table mine.arms --> ", "<!-- table mine.arms --> is not part of a whole mark"),
        ("- <!--=mine.gain-->7 %<!--=--> is *the* gain", "Markdown reads a line that begins with a mark"),
    ],
)
def test_a_bad_mark_is_named_with_its_line(text, problem):
    with pytest.raises(PageError, match=re.escape(f"page.md:3: {problem}")):
        fill(f"# Title\n\n{text}\n")


def test_an_unknown_result_fails_the_build_of_the_site():
    errors = pytest.importorskip("mkdocs.exceptions")
    from tools.site_hooks import on_page_markdown

    page = SimpleNamespace(file=SimpleNamespace(src_uri="start.md"))
    with pytest.raises(errors.PluginError, match=r"docs/start.md:2: .* the nearest of \d+ are search.gain"):
        on_page_markdown("# Title\nIt is <!--=search.gian-->1<!--=-->", page)


def test_only_the_long_keys_of_a_table_may_wrap_on_the_site():
    pytest.importorskip("mkdocs")
    from tools.site_hooks import on_page_content

    long, short = "<code>executor.trainer.micro_batch_size</code>", "<code>total_steps</code>"
    wrapped = "<code>executor.trainer.<wbr>micro_batch_size</code>"
    page = on_page_content(f"<p>{long}</p><td>{short} or {long}</td>")
    assert page == f"<p>{long}</p><td>{short} or {wrapped}</td>"


def test_a_result_file_reads_as_it_was_written(tmp_path):
    without_tables = replace(MINE, name="plain", tables={})
    for result in (MINE, without_tables):
        publish(result, tmp_path)
    assert read_results(tmp_path) == {"mine": MINE, "plain": without_tables}


def test_changed_code_and_data_are_listed_and_changed_comments_are_not(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/cost.py").write_text("FACTOR = 1\n")
    (tmp_path / "job.yaml").write_text("batch_size: 8\n")
    result = replace(MINE, inputs=hashes(["code", "job.yaml"], tmp_path))
    (tmp_path / "code/cost.py").write_text('"""Costs."""\n\nFACTOR = (1)  # measured\n')
    assert changed_inputs(result, tmp_path) == []
    (tmp_path / "code/cost.py").write_text("FACTOR = 2\n")
    assert changed_inputs(result, tmp_path) == ["code"]
    (tmp_path / "job.yaml").unlink()
    assert changed_inputs(result, tmp_path) == ["code", "job.yaml"]


def test_simulations_of_other_code_are_not_published(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "hashes", lambda paths: {"sim/backend": "before"})
    for _ in range(2):
        store.claim_folder(tmp_path / "study", publishes=True)
    monkeypatch.setattr(store, "hashes", lambda paths: {"sim/backend": "after"})
    store.claim_folder(tmp_path / "study", publishes=False)
    with pytest.raises(UserError, match="study: has simulations of other code; delete it"):
        store.claim_folder(tmp_path / "study", publishes=True)


def test_a_simulated_figure_depends_on_all_code_between_the_job_and_its_verdict():
    passed = (
        "libra/record/summary/metrics.py",
        "sim/runner/simulation.py",
        "sim/results/stats.py",
        "sim/api/run_call.py",
    )
    hashed = {file for folder in SIMULATOR for file in _files(ROOT / folder)}
    assert {ROOT / each for each in passed} <= hashed
