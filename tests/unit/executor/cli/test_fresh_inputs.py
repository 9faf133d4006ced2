"""`--fresh` refuses to delete anything that the job reads, and then changes no file."""

import shutil
import signal
import sys
from pathlib import Path

import pytest
import yaml

import executor
from executor.cli import running
from executor.cli.main import main
from executor.storage.run_folder import RunFolder
from libra.core.errors import UserError
from tests.support import fake_run, scripted
from tests.support.fake_fleet import run_fake_fleet
from tests.system.tiny import files_below

TASK = {"kind": "dataset", "data_path": "kept/d.jsonl", "reward_function": "kept/fresh_reward.py:score"}
ROUTER = "from libra.policies.routing.load_balance import LoadBalance\nclass Router(LoadBalance): ..."
ENVIRONMENT = "workload.environment"


class WouldStart(BaseException):
    """The job has passed the checks of its folder."""


def write_inputs(folder):
    fake_run.write_model(folder)
    scripted.write_rows(folder / "d.jsonl", [{"prompt": f"{n}?"} for n in range(8)])
    scripted.write_rows(folder / "held_out.jsonl", [{"prompt": "9?"}])
    (folder / "fresh_reward.py").write_text("def score(response, rubric=''):\n    return 1.0\n")
    (folder / "fresh_router.py").write_text(ROUTER)
    job = yaml.safe_load(fake_run.EXPERIMENT)
    job["workload"]["environment"] = {
        key: value.replace("kept", str(Path("kept").absolute())) for key, value in TASK.items()
    }
    job["executor"]["model_path"] = str(Path("kept").absolute())
    (folder / "job.yaml").write_text(yaml.safe_dump(job))


@pytest.fixture(autouse=True)
def earlier_run(tmp_path, monkeypatch):
    def start(*_):
        raise WouldStart

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(running, "look_at_environment", start)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(sys, "path", list(sys.path))
    RunFolder.open(Path("run"), {}, {}, fresh=False).close()
    for folder in ("kept", "run/final", "run/mine"):
        write_inputs(Path(folder))
    Path("link").symlink_to("run/final")
    Path("run/weights").symlink_to("../kept")
    Path("second_link").symlink_to("run/weights")
    shutil.copytree("kept", "shares_weights")
    Path("shares_weights/model.safetensors").unlink()
    Path("shares_weights/model.safetensors").symlink_to("../run/final/model.safetensors")
    Path("child.yaml").write_text("base_config: run/final/job.yaml")
    yield
    for name in ("fresh_reward", "fresh_router"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "words",
    [
        *(
            f"kept/job.yaml --set executor.model_path={model}"
            for model in ("run/final", "link", "second_link")
        ),
        "kept/job.yaml --set executor.model_path=shares_weights",
        f"kept/job.yaml --set {ENVIRONMENT}.data_path=run/final/d.jsonl",
        f"kept/job.yaml --set {ENVIRONMENT}.reward_function=link/fresh_reward.py:score",
        f"kept/job.yaml --set {ENVIRONMENT}.reward_kwargs.rubric=run/final/config.json",
        "kept/job.yaml --set executor.evaluation.data_path=run/final/held_out.jsonl",
        "kept/job.yaml --set heterogeneous_rollout.scheduling.scheduler_type=run/final/fresh_router.py:Router",
        "run/final/job.yaml",
        "child.yaml",
    ],
)
def test_an_input_in_the_run_is_refused(words, capsys):
    before = files_below(Path("run"))
    assert main(["run", *words.split(), "--out", "run", "--fresh"]) == 2
    assert "the job reads this, and --fresh would delete it" in capsys.readouterr().err
    shutil.rmtree("run/final/__pycache__", ignore_errors=True)  # Python's own, from importing the job's code.
    assert files_below(Path("run")) == before


def test_the_users_own_files_in_the_run_may_be_read():
    with pytest.raises(WouldStart):
        main(["run", "run/mine/job.yaml", "--set", "executor.model_path=run/mine", "--out", "run", "--fresh"])


def test_a_python_call_keeps_its_job_file():
    with pytest.raises(UserError, match=r"job\.yaml: the job reads this, and fresh=True would delete it"):
        executor.run("run/final/job.yaml", out="run", fresh=True)
    assert not Path("run.job").exists()


def test_a_pipeline_keeps_the_model_that_another_starts_from(tmp_path):
    shutil.rmtree("run")
    RunFolder.open(Path("run"), {"kind": "fleet"}, {}, fresh=False).close()
    RunFolder.open(Path("run/pipelines/a"), {}, {}, fresh=False).close()
    model = fake_run.write_model(tmp_path / "run/pipelines/a/final")
    before = files_below(Path("run"))
    with pytest.raises(UserError, match="the job reads this"):
        run_fake_fleet(tmp_path, "disjoint", f"fleet.pipelines.b.set.executor.model_path={model}", fresh=True)
    assert files_below(Path("run")) == before
