"""`libra/migrations`: its config steps, the module paths of pickles and hashes, and that it is the only place."""

import ast
import json
import pickle
import re
from importlib import import_module
from pathlib import Path

import pytest

import libra.api
from executor.cli.resuming import open_folder
from executor.storage.run_folder import RunFolder, stored_config
from libra.core import events
from libra.job.resolve import REAL_RUN, resolve
from libra.migrations import config
from libra.migrations.hashes import module_label
from libra.migrations.tree import OldDefault, Step
from libra.usercode.digest import code_of
from tests.support.fake_run import document, write_model
from tests.support.stored import FIXTURES

ROOT = Path(__file__).resolve().parents[3]
CLIP = "executor.trainer.grpo.clip"


# -- a later step ---------------------------------------------------------------------------------------------


@pytest.fixture
def add_step(monkeypatch):
    """Adds a step, as a later version of Libra would, and returns the version before it."""

    def add(step):
        version = config.CONFIG_VERSION
        monkeypatch.setattr(config, "STEPS", (*config.STEPS, step))
        for module in ("config", "run_folder"):
            monkeypatch.setattr(f"libra.migrations.{module}.CONFIG_VERSION", version + 1)
        return version

    return add


def test_a_step_fills_old_values_and_drops_retired_keys_in_older_configs_only(add_step):
    defaults = OldDefault("a.new", 1, "kept"), OldDefault("b", 2, "replayed"), OldDefault("c", 3, "estimate")
    version = add_step(Step(defaults, retired=("a.gone",)))
    stored = {"a": {"gone": 0}, "b": 7, "c": 3}
    assert config.migrated(stored, version) == {"a": {"new": 1}, "b": 7, "c": 3}
    assert config.migrated(stored, version, keeps_estimates=False) == {"a": {"new": 1}, "b": 7}
    assert config.migrated(stored | {"c": 4}, version, keeps_estimates=False)["c"] == 4, (
        "the user's own value"
    )
    assert config.migrated(stored, version + 1) == stored == {"a": {"gone": 0}, "b": 7, "c": 3}
    fleet = config.migrated({"fleet": {"pipelines": {"left": {"experiment": stored}}}}, version)
    assert fleet == {"fleet": {"pipelines": {"left": {"experiment": config.migrated(stored, version)}}}}


@pytest.mark.parametrize("was_stored", [True, False], ids=["changed default", "new key"])
def test_a_run_keeps_an_old_default_through_every_resume(tmp_path, add_step, was_stored):
    def attempt(*sets):
        job = resolve(document(tmp_path, *sets), REAL_RUN, stored=stored_config(root))
        open_folder(job, root, print, fresh=False).close()
        return job

    root = tmp_path / "run"
    write_model(tmp_path / "model")
    attempt(f"{CLIP}=0.35", "executor.hang_timeout_s=77")
    if not was_stored:
        known = json.loads((root / "run.json").read_text())
        del known["config"]["executor"]["trainer"]["grpo"]["clip"]
        (root / "run.json").write_text(json.dumps(known))
    add_step(Step((OldDefault(CLIP, 0.35, "kept"), OldDefault("executor.hang_timeout_s", 77, "replayed"))))
    for _ in range(2):
        job = attempt()
        assert job.executor.trainer.grpo.clip == 0.35
        assert job.executor.hang_timeout_s != 77
        assert "earlier defaults of clip," in "\n".join(job.notes)
    with pytest.raises(libra.api.UserError, match=r"clip was 0\.35, is 0\.1"):
        attempt(f"{CLIP}=0.1")
    RunFolder.open(root, job.tree(), {}, fresh=True).close()
    assert not stored_config(root).kept_defaults


@pytest.mark.parametrize("loss", ["gspo", "cispo"])
def test_a_run_whose_clip_also_set_the_upper_bound_keeps_that_bound(tmp_path, loss):
    def attempt(*sets):
        sets = (f"executor.trainer.grpo.loss={loss}", f"{CLIP}=0.1", *sets)
        job = resolve(document(tmp_path, *sets), REAL_RUN, stored=stored_config(root))
        open_folder(job, root, print, fresh=False).close()
        return job

    root = tmp_path / "run"
    write_model(tmp_path / "model")
    attempt(f"{CLIP}_high=null")
    known = json.loads((root / "run.json").read_text())
    (root / "run.json").write_text(json.dumps(known | {"config_version": 2}))
    for _ in range(2):
        assert attempt().executor.trainer.grpo.clip_high is None


# -- module paths ---------------------------------------------------------------------------------------------


def test_every_name_that_a_stored_snapshot_can_have_still_loads():
    for line in (FIXTURES / "pickled_names.txt").read_text().splitlines()[1:]:
        module, *names = line.split()
        for name in names:
            assert callable(pickle.loads(f"c{module}\n{name}\n.".encode())), (module, name)


def test_a_module_keeps_its_label_when_it_gains_or_renames_a_class():
    stored = dict(map(str.split, (FIXTURES / "module_labels.txt").read_text().splitlines()[1:]))
    assert {name: module_label(import_module(name)) for name in stored} == stored


def test_the_writers_of_fixtures_import_only_what_exists():
    statements = [each for path in FIXTURES.glob("write_*.py") for each in ast.parse(path.read_bytes()).body]
    imports = [each for each in statements if isinstance(each, ast.ImportFrom)]
    ours = [each for each in imports if each.module.partition(".")[0] in ("libra", "sim", "executor")]
    assert ours
    for each in ours:
        exec(ast.unparse(each), {})


def test_a_hash_does_not_change_when_libras_modules_move(monkeypatch):
    classes = [each for each in map(libra.api.__getattribute__, dir(libra.api)) if isinstance(each, type)]
    classes = [
        each for each in (*classes, RunFolder, Step) if each.__module__.startswith(("libra.", "executor."))
    ]
    used = [*classes, libra.api, events, config, Step(), libra.api.UserError("text")]
    before = code_of(used).digest
    for each in {*classes, *(each for each in vars(events).values() if isinstance(each, type))}:
        package, _, rest = each.__module__.partition(".")
        if package in ("libra", "executor"):
            monkeypatch.setattr(each, "__module__", f"{package}.moved.{rest}")
    for module in (events, config):
        monkeypatch.setattr(module, "__name__", module.__name__.replace("libra.", "libra.moved."))
    assert len(classes) > 50
    assert code_of(used).digest == before != code_of(used[1:]).digest


# -- the only place -------------------------------------------------------------------------------------------

MAY_KNOW = (
    "libra/migrations/",
    "executor/trainer/checkpoint_metadata.py",
    "executor/trainer/mcore/checkpoint.py",
)
NOTE = re.compile(
    r"\b(earlier|older|early|previous)[\s#]+(releases?|Libra)\b|\b(old|older)[\s#]+(records?|configs?|sweeps?)\b"
    r"|\bfirst[\s#-]+release\b|\b(releases?|Libra)[\s#]+((up to|before)[\s#]+)?(0\.\d|[0-9a-f]{7,8}\b)"
    r"|\bbackwards?[\s#-]+compat|\b(kept|stays?)[\s#]+for[\s#]+compatibility",
    re.IGNORECASE,
)
NAME = re.compile(r"(^|_)(legacy|predates|is_older|is_earlier|version_\d|first_release)(_|$)", re.IGNORECASE)
VERSION = re.compile(r"stored_version|config_version|VERSION_KEY|(schema|format)_version")


def knowledge_in(source: str) -> list[str]:
    """The notes, names and comparisons of a format version with a number that tell of an earlier release."""
    found = [match[0] for match in NOTE.finditer(source)]
    if not (
        VERSION.search(source) or re.search("legacy|predates|_older|_earlier|version_|first_r", source, re.I)
    ):
        return found
    for node in ast.walk(ast.parse(source)):
        name = next((getattr(node, key) for key in ("name", "attr", "arg") if hasattr(node, key)), None)
        if isinstance(name, str) and NAME.search(name):
            found.append(name)
        if isinstance(node, ast.Compare) and VERSION.search(text := ast.unparse(node)):
            found += [
                text for each in (node.left, *node.comparators) if type(getattr(each, "value", None)) is int
            ]
    return found


@pytest.mark.parametrize(
    "source",
    [
        "# Earlier releases stored no total.",
        '"""Runs of release 0.7 lack it."""',
        "# It is null in older\n# records.",
        "def _with_legacy_offload(): ...",
        "folder.is_version_1",
        "stored_version(known, path, newest=2) == 1",
        'known.get("config_version", 1) < 3',
    ],
)
def test_a_branch_for_an_earlier_release_is_recognised(source):
    assert knowledge_in(source)


def test_only_the_migrations_and_the_checkpoint_reader_know_an_earlier_release():
    files = (
        path.relative_to(ROOT)
        for package in ("libra", "sim", "executor")
        for path in (ROOT / package).rglob("*.py")
    )
    found = {
        str(file): knowledge_in((ROOT / file).read_text())
        for file in files
        if not str(file).startswith(MAY_KNOW)
    }
    assert {file: each for file, each in found.items() if each} == {}, "convert old data in libra/migrations"
