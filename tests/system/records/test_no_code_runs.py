"""Reading a folder that someone has sent runs no code from it."""

import json
import os
import pickle
from pathlib import Path

import pytest

from executor.cli.main import main as executor_main
from libra.record.manifest import config_sha256
from libra.record.reader import Run
from sim.cli.main import main
from sim.results.explaining.sweep import better_layout
from tests.support.fake_run import run_fake, write_model
from tests.system.tiny import write_experiment

CODE = "import os\nos.mkdir('ran')\n"


class Marker:
    def __reduce__(self):
        return os.mkdir, (os.path.abspath("ran"),)


@pytest.fixture(autouse=True)
def nothing_ran(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert not Path("ran").exists()


@pytest.mark.parametrize("name", ["libra.sent.py", "sent.py", "libra.methods.py", "libra.x/sent.pickle"])
def test_a_policy_that_a_record_names_is_not_loaded(name):
    file = write_experiment(Path.cwd())
    for out in ("run", "other"):
        assert main(["run", str(file), "--out", out]) == 0
    manifest = json.loads(Path("run/manifest.json").read_text())
    manifest["config"]["heterogeneous_rollout"]["scheduling"]["scheduler_type"] = f"{name}:Router"
    Path("run/manifest.json").write_text(
        json.dumps(manifest | {"config_sha256": config_sha256(manifest["config"])})
    )
    for path in (Path(name), Path("run", name), Path("run/policies.pickle")):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(CODE.encode() if path.suffix == ".py" else pickle.dumps(Marker()))
    assert main(["report", "run"]) == 0
    assert main(["compare", "other", "run"]) == 0
    assert better_layout(Run.open("run")) is None  # A comparison that the run wins simulates it again.


def test_a_training_run_is_read_without_its_code_or_pickles(capsys):
    root = run_fake(Path.cwd(), "total_steps=1").root
    Path("run/sent.py").write_text(CODE)
    for file in (root / "run.json", root / "attempts/001/manifest.json"):
        stored = json.loads(file.read_text())
        stored["config"]["workload"]["environment"]["kind"] = f"{root}/sent.py:Task"
        stored["config"]["executor"]["trainer"]["grpo"]["loss"] = f"{root}/sent.py:loss"
        file.write_text(json.dumps(stored | {"config_sha256": config_sha256(stored["config"])}))
    assert executor_main(["status", "run"]) == main(["report", "run"]) == 0
    (root / "attempts/.002.journal").write_bytes(pickle.dumps(Marker()))
    main(["report", "run"])
    assert "mkdir" in capsys.readouterr().err


@pytest.mark.real
def test_export_refuses_a_checkpoint_with_code(capsys):
    trainer = write_model(Path("run/checkpoints/step-000001/trainer/model")).parent
    facts = {"format_version": 3, "version": 1, "with_optimizer": True, "model_path": "", "adam_steps": 1}
    (trainer / "trainer.json").write_text(json.dumps(facts))
    (trainer / ".metadata").write_bytes(pickle.dumps(Marker()))
    assert executor_main(["export", "run", "--out", "model"]) == 2
    assert "missing or damaged" in capsys.readouterr().err
    assert not Path("model").exists()


@pytest.mark.real
@pytest.mark.filterwarnings("ignore:.*single process")
def test_a_checkpoint_entry_that_is_no_tensor_is_not_unpickled():
    dcp = pytest.importorskip("torch.distributed.checkpoint")
    from executor.trainer.checkpoint_reader import CheckpointReader

    dcp.save({"weight": Marker()}, checkpoint_id="checkpoint", no_dist=True)
    with pytest.raises(dcp.CheckpointException, match="not a tensor"):
        dcp.load({"weight": None}, storage_reader=CheckpointReader("checkpoint"), no_dist=True)


class Attribute:
    def __init__(self, owner, name):
        self.arguments = owner, name

    def __reduce__(self):
        return getattr, self.arguments


@pytest.mark.real
def test_getattr_in_a_checkpoint_reaches_only_the_members_of_enums():
    """Python 3.11.2 pickles a member as `getattr(Enum, name)`."""
    metadata = pytest.importorskip("torch.distributed.checkpoint.metadata")
    from executor.trainer.checkpoint_reader import CheckpointReader

    def read(owner, name):
        Path(".metadata").write_bytes(pickle.dumps(metadata.Metadata({}, Attribute(owner, name))))
        return CheckpointReader(".").read_metadata().planner_data

    enum = metadata._MEM_FORMAT_ENCODING
    assert read(enum, "TORCH_CHANNELS_LAST") is enum.TORCH_CHANNELS_LAST
    for owner, name in ((metadata.Metadata, "__init__"), (enum, "__new__"), ({"key": 1}, "key")):
        with pytest.raises(pickle.UnpicklingError):
            read(owner, name)
