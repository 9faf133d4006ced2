"""The planted faults, and the tool that plants them."""

import pytest

from tools.planted_faults import ROOT, Fault, failures, nearest_tests, planted, read_faults


def test_a_fault_is_planted_and_taken_out_again(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_near.py").write_text("from pack import other, sums\n")
    (tmp_path / "tests/test_far.py").write_text("from pack.sums_of_others import total\n")
    (tmp_path / "pack").mkdir()
    (file := tmp_path / "pack/sums.py").write_text("total = 1 + 2\n")
    fault = Fault("minus", "pack/sums.py", "1 + 2", "1 - 2")
    with planted(fault, tmp_path):
        assert file.read_text() == "total = 1 - 2\n"
    assert file.read_text() == "total = 1 + 2\n"
    assert nearest_tests(fault, tmp_path) == ["tests/test_near.py"]
    with (
        pytest.raises(SystemExit, match="must have '3' once"),
        planted(Fault("old", fault.file, "3", ""), tmp_path),
    ):
        pass


def test_a_test_file_that_exits_as_it_is_imported_has_failed(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_exits.py").write_text("raise SystemExit(2)\n")
    assert failures(tmp_path, "-x", "tests/test_exits.py") == ["tests/test_exits.py"]


def test_each_planted_fault_has_its_line_and_its_tests():
    for fault in read_faults():
        source = (ROOT / fault.file).read_text()
        # While `make test-faults` runs, the line is the planted one. This test must not be what catches it.
        assert source.count(fault.old) == 1 or fault.new in source, fault.name
        assert all((ROOT / each.partition("::")[0]).exists() for each in fault.tests), fault.name
