"""Which of the files that code opens count as its inputs."""

import gc
import importlib.metadata
import sys

from libra.usercode.reads import watching_reads


def test_what_python_searches_for_a_package_is_no_input(tmp_path, monkeypatch):
    (own := tmp_path / "lengths.csv").write_text("7\n")
    monkeypatch.setattr(sys, "path", [str(tmp_path / "deleted"), "python.zip", *sys.path])
    with watching_reads() as reads:
        importlib.metadata.version("numpy")
        own.read_text()
    assert reads.files() == [str(own)]


def test_what_the_garbage_of_earlier_code_opens_is_no_input(tmp_path):
    (own := tmp_path / "lengths.csv").write_text("7\n")
    (other := tmp_path / "other.txt").write_text("read")
    seen = []

    class Garbage:
        def __del__(self):
            seen.append(other.read_text())

    cycle = [Garbage()]
    cycle.append(cycle)
    with watching_reads() as reads:
        del cycle
        gc.collect()
        own.read_text()
    assert (seen, reads.files()) == (["read"], [str(own)])
