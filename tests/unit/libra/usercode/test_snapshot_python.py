"""A snapshot holds code as source, and so has the same hash and behaviour under every version of Python."""

import json
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from libra.core.errors import UserError
from libra.usercode.digest import code_of
from libra.usercode.loading import load_module
from libra.usercode.snapshot import capture, load_saved
from tests.support import user_programs
from tests.support.cells import run_cell
from tests.support.other_pythons import NEWEST, OLDEST, THIS, python_of, with_libra

pytestmark = pytest.mark.filterwarnings("ignore::SyntaxWarning")
OTHER = OLDEST if THIS == NEWEST else NEWEST
SAVE = """
import pickle
from libra.usercode.snapshot import capture
snapshot = capture({"f": f})
open("f.pickle", "wb").write(pickle.dumps(snapshot.saved(0)))
print(snapshot.digests[0])
"""
LOAD = """
from pathlib import Path
from libra.core.errors import UserError
from libra.usercode.snapshot import load_saved
try:
    print(load_saved(Path("f.pickle"))())
except UserError as error:
    print(error)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    sys.modules.pop("limits", None)


def under(version, *words, **options):
    """Return what that version of Python prints."""
    done = subprocess.run(
        [python_of(version), *words], env=with_libra(), capture_output=True, text=True, **options
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def defined(*cells):
    scope = {"__name__": "__main__"}
    for cell in cells:
        run_cell(cell, scope)
    return scope["f"]


@pytest.mark.parametrize("name", user_programs.PROGRAMS)
def test_a_copy_behaves_as_the_original_and_an_edit_changes_the_hash(name):
    snapshot = capture({name: (original := user_programs.loaded(name))})
    assert b"marshal" not in snapshot.by_value
    (copy,) = snapshot.copies()
    digest, result = user_programs.outcome(original)
    assert copy is not original
    assert user_programs.outcome(copy) == [digest, result]
    assert digest.endswith("-source")
    other_digest, other_result = user_programs.outcome(user_programs.loaded(name, 2))
    assert other_result != result
    assert other_digest != digest


@pytest.mark.installs
def test_every_python_gives_the_same_hashes_and_runs_the_copies_of_every_other():
    versions = list(dict.fromkeys([OLDEST, THIS, NEWEST]))
    originals = []
    for version in versions:
        Path(version).mkdir()
        originals += json.loads(under(version, "-m", "tests.support.user_programs", "write", version))
    assert originals[0].keys() == user_programs.PROGRAMS.keys()
    assert originals == originals[:1] * len(versions)
    for version in versions:
        assert json.loads(under(version, "-m", "tests.support.user_programs", "read", *versions)) == originals


def test_comments_formatting_and_annotations_are_no_edit():
    plain = defined("def f(x, y=1): return [x, 'a'] + [y]")
    written_out = defined(
        '\n\ndef f(x: int, y=1) -> list:  # Why.\n    return [\n        x,\n        "a",\n    ] + [y]'
    )
    assert code_of(plain).digest == code_of(written_out).digest


def test_a_snapshot_has_no_other_text_of_the_cell_and_its_listing_no_strings_of_globals():
    cell = """
UNUSED, KEY, LIMIT = "sk-unused", "sk-used", 8; g = lambda: KEY; h = lambda: "sk-neighbour"
def plain(token): return lambda function: function
class Judge:
    key = "sk-attribute"
    @plain("sk-decorator")
    def score(self):  # sk-comment
        return g(), LIMIT, self.key
f = Judge().score
"""
    snapshot = capture({"f": defined(cell)})
    assert snapshot.copies()[0]() == ("sk-used", 8, "sk-attribute")
    assert snapshot.by_value.count(b"sk-") == 2
    assert "sk-" not in snapshot.listing
    for text in (
        "LIMIT = 8",
        "g = lambda: KEY",
        "class Judge:",
        "    def score(self):\n        return g(), LIMIT",
    ):
        assert text in snapshot.listing


def test_a_copy_names_the_original_file_and_line_in_a_traceback():
    original = defined(
        "\n\nclass A:\n    @staticmethod\n    def f():\n        # Why.\n        1 / 0\nf = A.f"
    )
    with pytest.raises(ZeroDivisionError) as raised:
        capture({"f": original}).copies()[0]()
    entry = raised.traceback[-1]
    assert (str(entry.path), entry.lineno + 1, entry.name) == (original.__code__.co_filename, 7, "f")


@pytest.mark.installs
@pytest.mark.skipif(sys.version_info < (3, 14), reason="older versions evaluate annotations at once")
def test_an_annotation_may_name_what_is_not_imported():
    cell = "class A:\n    x: Missing = 1\ndef f(y: Missing | None = None) -> list[Missing]: return A.x"
    Path("f.pickle").write_bytes(pickle.dumps(capture({"f": defined(cell)}).saved(0)))
    assert under(OLDEST, "-c", LOAD) == "1"


@pytest.mark.installs
@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_code_of_a_command_line_has_its_source(version):
    digest = under(version, "-c", f"def f(): return 7\n{SAVE}", "an argument")
    assert digest == code_of(defined("def f(): return 7")).digest
    assert load_saved(Path("f.pickle"))() == 7


@pytest.mark.installs
def test_code_without_source_runs_under_its_own_python_and_is_refused_under_another():
    assert under(OTHER, "-", input=f"def f(): return 7\n{SAVE}").endswith(f"-py{OTHER}")
    assert under(OTHER, "-c", LOAD) == "7"
    with pytest.raises(
        UserError, match=rf"^f: was saved as bytecode of Python {OTHER}, .* define it in a file or"
    ):
        load_saved(Path("f.pickle"))


@pytest.mark.installs
def test_a_module_is_imported_under_another_python_unless_it_has_changed_in_memory():
    Path("limits.py").write_text(
        "import os\nLIMIT, PID = 64, os.getpid()\ndef f(): return LIMIT, f.__globals__.get('PID') == os.getpid()"
    )
    module = load_module(str(Path("limits.py").absolute()))
    for module.LIMIT, printed in ((64, "(64, True)"), (8, "(8, False)")):
        Path("f.pickle").write_bytes(pickle.dumps(capture({"f": module.f}).saved(0)))
        assert under(OTHER, "-c", LOAD) == printed


def test_a_file_that_was_edited_after_its_import_is_not_taken_for_the_loaded_code():
    Path("limits.py").write_text("def kept(): return 1\ndef edited(): return 2\n")
    module = load_module(str(Path("limits.py").absolute()))
    Path("limits.py").write_text("# A comment.\n\ndef edited(): return 3\ndef kept(): return 1\n")
    assert code_of(module.kept).digest == code_of(defined("def f(): return 1")).digest
    assert code_of(module.edited).digest.endswith(f"-py{THIS}")
    assert capture({"f": module.edited}).copies()[0]() == 2


@pytest.mark.installs
def test_a_script_that_is_edited_while_it_runs_keeps_its_source():
    edit = "import libra.usercode.snapshot\nopen(__file__, 'w').write('def f(): return 8')"
    Path("script.py").write_text(f"def f(): return 7\n{edit}\n{SAVE}")
    assert under(THIS, "script.py") == code_of(defined("def f(): return 7")).digest


@pytest.mark.installs
def test_syntax_that_an_older_python_lacks_is_refused_there_by_name():
    Path("script.py").write_text(f"\ndef f(): return [*each for each in [[1], [2]]]\n{SAVE}")
    under(NEWEST, "script.py")
    assert under(NEWEST, "-c", LOAD) == "[1, 2]"
    assert f"script.py:2: f has syntax that Python {OLDEST} lacks" in under(OLDEST, "-c", LOAD)


LAZY = """
lazy import statistics
lazy import xml.dom.minidom
lazy import limits
lazy from math import floor
def f(): return floor(statistics.mean([1.5])), xml.dom.minidom.parseString("<a/>").firstChild.tagName, limits.LIMIT
"""


@pytest.mark.installs
def test_a_lazy_import_counts_as_a_plain_one_before_and_after_its_use():
    Path("limits.py").write_text("LIMIT = 64")
    Path("script.py").write_text(f"{LAZY}{SAVE}f(){SAVE.replace('f.pickle', 'later.pickle')}")
    assert under(NEWEST, "script.py").split() == [code_of(defined(LAZY.replace("lazy ", ""))).digest] * 2
    assert under(OLDEST, "-c", LOAD) == "(1, 'a', 64)"


@pytest.mark.installs
def test_a_lazy_import_may_be_missing_until_it_is_used():
    code = "lazy import cluster_only\ndef f(on_cluster=False): return cluster_only.LIMIT if on_cluster else 0"
    Path("script.py").write_text(f"{code}\n{SAVE}")
    under(NEWEST, "script.py")
    function = load_saved(Path("f.pickle"))
    assert function() == 0
    with pytest.raises(ImportError, match="cluster_only"):
        function(True)
    Path("cluster_only.py").write_text("LIMIT = 3")
    assert under(OLDEST, "-c", LOAD.replace("()", "(True)")) == "3"


def test_a_snapshot_of_a_newer_libra_is_refused():
    saved = capture({"f": defined("def f(): pass")}).saved(0)
    saved.arguments[0]["version"] += 1
    Path("f.pickle").write_bytes(pickle.dumps(saved))
    with pytest.raises(UserError, match="f: was saved by a newer Libra"):
        load_saved(Path("f.pickle"))
