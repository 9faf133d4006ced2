"""Findings are strings with parts, and their level alone decides what is shown."""

import ast
import copy
import json
import logging
import pickle
import re
from pathlib import Path

import pytest

from libra.core.findings import Finding, Level
from libra.core.presenting import Deferred, log
from libra.migrations.findings import stored_notes, stored_warnings

ROOT = Path(__file__).parents[4]
DETAIL = Finding.detail("read", "a; b")
NOTE = Finding.note("chosen", "c")
WARNING = Finding.warning("assumed", "d", "set e", key="e")


@pytest.mark.parametrize(
    "again",
    [
        copy.deepcopy,
        lambda each: pickle.loads(pickle.dumps(each)),
        lambda each: Finding.from_plain(each.plain()),
    ],
)
def test_a_finding_is_a_string_that_keeps_its_parts(again):
    found = again(WARNING)
    assert (found, json.dumps(found)) == ("d; set e", '"d; set e"')
    assert (found.code, found.level, found.text, found.fix, found.key) == (
        "assumed",
        Level.WARNING,
        "d",
        "set e",
        "e",
    )


@pytest.mark.parametrize(
    ("details", "later"),
    [(False, "note: c\n--details shows 1 more note on the job\n"), (True, "note: a; b\nnote: c\n")],
)
def test_a_command_prints_warnings_at_once_and_details_on_request(capsys, details, later):
    findings = Deferred(details=details)
    findings.add([DETAIL, NOTE, WARNING, NOTE, DETAIL])
    assert capsys.readouterr().err == "warning: d; set e\n"
    findings.print()
    assert capsys.readouterr().err == later


def test_python_logs_details_below_the_default_level(caplog):
    with caplog.at_level(logging.INFO, "libra"):
        log([DETAIL, NOTE])
    assert [each[1:] for each in caplog.record_tuples] == [
        (logging.INFO, "note: a; b"),
        (logging.WARNING, "note: c"),
    ]


def test_stored_messages_get_their_parts_back_and_older_ones_a_level():
    manifest = {"notes": [str(NOTE), "this is a scale model"], "warnings": [str(WARNING), "other"]}
    manifest["findings"] = [NOTE.plain(), WARNING.plain()]
    found = [(each.code, each.level) for each in (*stored_notes(manifest), *stored_warnings(manifest))]
    assert found == [("chosen", "note"), ("scale_model", "detail"), ("assumed", "warning"), ("", "warning")]


def test_only_the_presenter_labels_a_finding_of_a_job_or_a_simulation():
    sources = {
        file: file.read_text() for package in ("libra", "sim") for file in (ROOT / package).rglob("*.py")
    }
    labelled = [
        f"{file.relative_to(ROOT)}:{node.lineno}"
        for file, text in sources.items()
        if re.search(r"[\"'] *(note|warning): ", text)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Constant) and re.match(r" *(note|warning): ", str(node.value))
    ]
    assert labelled == []
