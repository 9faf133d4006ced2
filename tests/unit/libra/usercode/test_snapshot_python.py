"""A snapshot's bytecode is not run by another version of Python, which it would crash."""

import pickle
from dataclasses import asdict, replace

import pytest

from libra.core.errors import UserError
from libra.usercode.loading import load_module
from libra.usercode.snapshot import Snapshot, capture, load_saved

SOURCE = "LIMIT = 64\n\n\ndef limit():\n    return LIMIT\n"


@pytest.fixture
def module(tmp_path):
    (tmp_path / "limits.py").write_text(SOURCE)
    return load_module(str(tmp_path / "limits.py"))


def test_copied_code_is_refused_with_both_versions(tmp_path):
    names = {"__name__": "__main__"}
    exec(SOURCE, names)
    snapshot = replace(capture({"limit": names["limit"]}), python="3.2")
    (tmp_path / "saved.pickle").write_bytes(pickle.dumps(snapshot.saved(0)))
    for load in (snapshot.copies, lambda: load_saved(tmp_path / "saved.pickle")):
        with pytest.raises(
            UserError, match=r"limit: was saved by Python 3\.2, and this is Python 3\.\d+; run"
        ):
            load()


def test_a_module_is_still_imported_unless_it_has_changed_in_memory(module):
    (restored,) = replace(capture({"limit": module.limit}), python="3.2").restore()
    assert restored() == 64
    module.LIMIT = 8
    changed = replace(capture({"limit": module.limit}), python="3.2")
    module.LIMIT = 64
    with pytest.raises(UserError, match="was saved by Python"):
        changed.restore()


def test_copied_code_without_a_version_is_refused(module):
    fields = asdict(capture({"limit": module.limit}))
    del fields["python"]
    with pytest.raises(UserError, match="was saved by an unknown version of Python"):
        Snapshot(**fields).copies()
