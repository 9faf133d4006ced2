"""The report's files: complete, alone, escaped, repeatable."""

import csv
import io
import json
import re
from html.parser import HTMLParser

import pandas as pd
import pytest

from libra.core.errors import UserError
from libra.system.tables.writing import frame_csv_bytes
from sim.results.report.files import write_files
from sim.results.sweep import SweepResult, open_result
from tests.system.tiny import files_below


class Page(HTMLParser):
    """Text, sources and the balance of tags."""

    VOID = frozenset({"meta", "img"})

    def __init__(self, html):
        super().__init__()
        self.text, self.links, self.open, self.images = [], [], [], []
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        if tag not in self.VOID:
            self.open.append(tag)
        self.links += [value for name, value in attrs if name in ("src", "href")]
        if tag == "img":
            self.images.append(dict(attrs)["alt"])

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.text.append(data)


def read(path):
    return Page(path.read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def sweep_report(sweep_dir, tmp_path_factory):
    return open_result(sweep_dir).report(tmp_path_factory.mktemp("report") / "new" / "folder")


def test_sweep_report_has_page_figures_and_timeline(sweep_report):
    folder = sweep_report.parent
    assert sweep_report.name == "report.html"
    names = {path.name for path in (folder / "figures").iterdir()}
    figures = ["differences", "throughput"]
    figures += ["steps", "latency_cdf", "latency_cdf_1"]
    assert names == {f"{name}.{ending}" for name in figures for ending in ("png", "svg")}
    trace = json.loads((folder / "timeline.json").read_text())
    assert {"trainer", "replica 0 (TP 1, node 0)"} <= {
        e["args"].get("name") for e in trace["traceEvents"] if "args" in e
    }


def test_page_stands_alone(sweep_report):
    page = read(sweep_report)
    assert page.open == []
    embedded = [link for link in page.links if link.startswith("data:image/")]
    assert len(embedded) == len(page.images) == 5
    assert all((sweep_report.parent / link).is_file() for link in page.links if link not in embedded)
    assert not re.search(r"@import|url\(|<script", sweep_report.read_text())


def test_page_tells_verdict_failure_and_provenance(sweep_report):
    text = " ".join(read(sweep_report).text)
    assert "more output tokens/s than slow on layout mixed" in text
    assert "trace.csv:3: <column> is missing" in text
    assert "<column>" not in sweep_report.read_text()
    assert "1 of 24 cells failed" in text
    for word in ("experiment hash", "eeeeeeee", "policy=slow, layout=mixed, seed=0"):
        assert word in text


def test_same_inputs_same_bytes(sweep_dir, sweep_report, tmp_path):
    again = open_result(sweep_dir).report(tmp_path)
    assert again.read_bytes() == sweep_report.read_bytes()
    for name in ("timeline.json", "figures/steps.png", "figures/steps.svg", "tables/cells.csv"):
        assert (again.parent / name).read_bytes() == (sweep_report.parent / name).read_bytes()


def test_a_report_removes_its_own_old_files_and_keeps_the_users(make_run, tmp_path):
    paper = tmp_path / "paper"
    (paper / "figures").mkdir(parents=True)
    (paper / "figures" / "mine.png").write_bytes(b"mine")
    open_result(make_run(tmp_path / "full")).report(paper)
    assert (paper / "figures" / "steps.png").is_file()
    summary = make_run(tmp_path / "summary", level="summary")
    open_result(summary).report(paper)
    assert [path.name for path in (paper / "figures").iterdir()] == ["mine.png"]
    assert not (paper / "timeline.json").exists()
    (paper / "timeline.json").write_text("mine")
    open_result(summary).report(paper)
    assert (paper / "timeline.json").read_text() == "mine"


@pytest.mark.parametrize("name", ["report.html", "tables/summary.csv"])
def test_a_users_file_with_a_name_of_the_report_is_not_overwritten(make_run, tmp_path, name):
    paper = tmp_path / "paper"
    (paper / "tables").mkdir(parents=True)
    (paper / name).write_text("mine")
    before = files_below(paper)
    with pytest.raises(UserError, match=f"{name}: was not written by Libra.*give another --out"):
        open_result(make_run(tmp_path / "run", level="summary")).report(paper)
    assert files_below(paper) == before


def test_a_report_of_the_first_release_is_replaced(tmp_path):
    (tmp_path / "figures").mkdir()
    (tmp_path / "report.html").write_text("<style>ul.verdicts { padding-left: 1.2rem; }</style>")
    for name in ("gantt.png", "mine.png"):
        (tmp_path / "figures" / name).write_text("old")
    write_files(tmp_path, {"report.html": b"new", "figures/gantt.png": b"new"})
    assert [(tmp_path / "figures" / name).read_text() for name in ("gantt.png", "mine.png")] == ["new", "old"]


def test_csv_keeps_text_as_text_and_numbers_as_numbers():
    labels = ["=1+1", "@sum", "-x", "-0.5", 'a,"b"\nc', "长尾"]
    data = frame_csv_bytes(pd.DataFrame({"=axis": labels, "value": [-1.5, 2, 3, 4, 5, float("nan")]}))
    head, *rows = csv.reader(io.StringIO(data.decode("utf-8-sig"), newline=""))
    assert head == ["'=axis", "value"]
    assert [row[0] for row in rows] == ["'=1+1", "'@sum", "'-x", "-0.5", 'a,"b"\nc', "长尾"]
    assert (rows[0][1], rows[-1][1]) == ("-1.5", "")


def test_exported_differences_are_those_of_the_sweep(sweep_dir, sweep_report):
    exported = pd.read_csv(sweep_report.parent / "tables" / "differences.csv")
    pd.testing.assert_frame_equal(exported, SweepResult(sweep_dir).comparison())


def test_timelines_show_the_winner_beside_its_baseline(sweep_report):
    picture = (sweep_report.parent / "figures" / "steps.svg").read_text()
    assert re.findall(r">((?:Baseline|Winner), [^<]*)<", picture) == [
        "Baseline, policy=slow, layout=mixed, seed=0",
        "Winner, policy=fast, layout=mixed, seed=0",
    ]


def test_run_report_goes_beside_the_data_by_default(make_run, tmp_path):
    run = make_run(tmp_path / "run", name="a <b> & c")
    path = open_result(run).report()
    assert "Plans" not in read(path).text  # it never planned
    assert path == run / "report.html"
    page = read(path)
    text = " ".join(page.text)
    assert "a <b> & c" in text
    assert "ended after" in text
    assert "rollout wait [s]" in text
    assert len(page.images) == 2
    assert (run / "timeline.json").is_file()


def test_a_run_that_was_cut_off_says_so(make_run, tmp_path):
    told = "This run was ended before its work was done"
    run = make_run(tmp_path / "run", level="summary")
    assert told not in " ".join(read(open_result(run).report()).text)
    manifest = json.loads((run / "manifest.json").read_text()) | {"exit_reason": "time_limit"}
    (run / "manifest.json").write_text(json.dumps(manifest))
    assert told in " ".join(read(open_result(run).report()).text)


def test_summary_only_sweep_says_what_it_cannot_show(make_sweep, tmp_path):
    sweep = make_sweep(tmp_path / "s", {"slow": 1.0, "fast": 1.5}, level="summary")
    path = open_result(sweep).report()
    text = " ".join(read(path).text)
    assert "Recorded as summaries only" in text
    assert "fast makes" in text
    assert {found.stem for found in (sweep / "figures").iterdir()} == {"differences", "throughput"}
    assert not (sweep / "timeline.json").exists()


def test_summary_only_run_has_its_figures_of_merit(make_run, tmp_path):
    path = open_result(make_run(tmp_path / "run", level="summary")).report()
    text = " ".join(read(path).text)
    assert "Recorded as summaries only" in text
    assert "tail share" in text


def test_sweep_with_nothing_but_failures_still_reports(make_sweep, tmp_path):
    path = open_result(make_sweep(tmp_path / "s", {"a": 1.0}, seeds=1, failed=[("a", "mixed", 0)])).report()
    text = " ".join(read(path).text)
    assert "No cell has finished." in text
    assert "trace.csv:3" in text


def test_mixed_code_is_pointed_out(make_sweep, tmp_path):
    sweep = make_sweep(tmp_path / "s", {"slow": 1.0, "fast": 1.5}, seeds=1, level="summary")
    manifest = sweep / "cells" / "policy=fast,layout=mixed,seed=0" / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"code_hash": "other"}))
    assert "different versions of the code" in " ".join(read(open_result(sweep).report()).text)


def test_no_data_and_no_room_are_the_users_to_mend(run_dir, tmp_path):
    with pytest.raises(UserError, match="holds neither"):
        open_result(tmp_path).report()
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="is a file, but a report is a folder; give another --out"):
        open_result(run_dir).report(tmp_path / "file")
    with pytest.raises(UserError, match=r"cannot be written .*give another --out"):
        open_result(run_dir).report(tmp_path / "file" / "below")
