"""A dump is parsed once, and its kept record never stands for other content."""

import os

import pytest

import sim
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.rollouts.collecting import Collector
from libra.workloads.formats.trace import ReadOptions
from tests.support import saved_rollouts as forms
from tests.unit.libra.workloads.test_saved_rollouts import PLACED, samples


@pytest.fixture
def dump(tmp_path, monkeypatch):
    monkeypatch.setenv("LIBRA_CACHE_DIR", str(tmp_path / "cache"))
    forms.verl(tmp_path / "dump", samples())
    return tmp_path / "dump"


@pytest.fixture
def parses(monkeypatch):
    """The paths of the dumps that were parsed."""
    paths, parse = [], Collector.trace
    monkeypatch.setattr(Collector, "trace", lambda self, path: paths.append(path) or parse(self, path))
    return paths


def content(path, **options):
    trace = read_trace(path, "turns", ReadOptions(**options))
    columns = {name: cells.to_pylist() for name, cells in trace.table.columns.arrays.items()}
    return trace.format, [each.plain() for each in trace.findings], trace.groups.tolist(), columns


def test_a_sweep_parses_its_dump_once(dump, parses, tmp_path):
    job = {**PLACED, "workload": str(dump)}
    sim.sweep(job, ["load_balance", "least_connections"], seeds=2, out=tmp_path / "sweep", jobs=1)
    assert len(parses) == 1


def test_the_kept_record_is_the_parsed_one(dump, parses):
    assert content(dump) == content(dump)
    assert len(parses) == 1


def test_an_edit_is_seen_even_with_the_same_size_and_time(dump):
    file = dump / "2.jsonl"
    before, status = content(dump), file.stat()
    file.write_text(file.read_text().replace('"score": 1.0', '"score": 0.5'))
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert content(dump) != before


def test_other_files_or_another_mapping_are_parsed_anew(dump, parses):
    whole = content(dump)
    assert content(dump, columns={"reward": "step"}) != whole
    (dump / "2.jsonl").unlink()
    assert content(dump) != whole
    assert len(parses) == 3


@pytest.mark.parametrize(
    "damage", [lambda data: b"", lambda data: data[:-9], lambda data: data[:-99] + b"1" * 99]
)
def test_a_damaged_record_is_replaced(dump, parses, tmp_path, damage):
    whole = content(dump)
    (record,) = (tmp_path / "cache").rglob("*.record")
    record.write_bytes(damage(record.read_bytes()))
    assert content(dump) == content(dump) == whole
    assert len(parses) == 2


def test_a_cache_that_cannot_be_written_costs_only_time(dump, parses, tmp_path):
    (tmp_path / "cache").write_text("a file in the folder's place")
    assert content(dump) == content(dump)
    assert len(parses) == 2
