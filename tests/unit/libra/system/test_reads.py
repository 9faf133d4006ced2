"""Which of the files that code opens count as the user's."""

import importlib.metadata
import sys

from libra.system._usercode.reads import is_input, watching_reads


def test_nothing_that_python_itself_searches_is_an_input(tmp_path):
    (own := tmp_path / "lengths.csv").write_text("7\n")
    assert not [path for path in sys.path if path.endswith(".zip") and is_input(path)]
    with watching_reads() as reads:
        importlib.metadata.version("numpy")
        own.read_text()
    assert reads.files() == [str(own)]
