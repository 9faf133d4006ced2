"""The process of a job hands its error to `executor.train` as data, and the user's own text stays as it is."""

import importlib.util
from pathlib import Path
from unittest import mock

import pytest

import executor
from executor.cli.error_file import handed_over, report
from executor.testing.tiny_model import make_tiny_model
from libra.core.errors import FRESH, Function, RunFinished, UserError

ROWS = [{"prompt": "a"}] * 8
OWN = "seed: must be odd | also executor.model_path: run grader.py --out results --jobs 4 --fresh"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train_with_child(child, status, **given):
    """Call `train` with a process that calls `child` with its error's file, and prints what that returns."""

    def start(argv, **_):
        process = mock.MagicMock(returncode=None)
        process.__enter__.return_value = process
        process.wait.side_effect = lambda: setattr(process, "returncode", status)
        process.stdout = child(Path(argv[argv.index("--error-file") + 1])) or []
        return process

    train = executor.train
    with mock.patch("subprocess.Popen", start):
        return train("Qwen/Qwen3-0.6B", ROWS, "mine:score", set={"seed": 2}, out="run", **given)


def test_the_last_line_of_a_process_that_hands_nothing_over_is_not_rewritten():
    line = f"error: reward: score failed with ValueError: {OWN}"
    with pytest.raises(UserError) as caught:
        train_with_child(lambda _: [f"{line}\n".encode()], 2)
    assert str(caught.value) == f"the run ended with status 2 after: {line}"


def test_only_the_parts_of_an_error_are_worded():
    place = f"{Path.cwd()}/run.job/job.yaml:3"
    error = UserError(OWN, place=place, key="seed", fix=("give ", FRESH))
    with pytest.raises(UserError) as caught:
        train_with_child(lambda file: report(error, file), 2)
    assert str(caught.value) == f"set=: seed: {OWN}; give fresh=True"
    assert (caught.value.place, caught.value.key) == (place, "seed")


def test_a_function_in_the_jobs_own_file_is_named_alone():
    stored = f"{Path.cwd()}/run.job/job_rewards.py:score"
    error = UserError((Function(stored), " + ", Function("mine.py:other"), f" failed in {stored}"))
    with pytest.raises(UserError) as caught:
        train_with_child(lambda file: report(error, file), 1)
    assert str(caught.value) == f"score + mine.py:other failed in {stored}"


def test_a_key_that_trl_names_otherwise_gets_that_name():
    error = UserError("is too high", key="executor.trainer.optimizer.lr")
    with pytest.raises(UserError, match=r"too high \(give a key as set=.*\) \(TRL's names: learning_rate\)$"):
        train_with_child(lambda file: report(error, file), 2, learning_rate=0.5)


def test_a_finished_run_is_known_by_its_type_and_not_by_its_words(capsys):
    words = f"{Path.cwd() / 'run'}: this run is finished; give another folder"
    with pytest.raises(UserError, match="this run is finished; give another folder"):
        train_with_child(lambda file: report(UserError(words), file), 2)
    train_with_child(lambda file: report(RunFinished("nothing is left"), file), 2)
    assert "this run is finished already" in capsys.readouterr().out


def test_an_error_that_cannot_be_handed_over_is_printed(capsys):
    report(UserError(OWN), file := Path("missing/error"))
    assert (capsys.readouterr().err, handed_over(file)) == (f"error: {OWN}\n", None)


def test_a_rewards_error_comes_from_a_real_process_as_it_was_raised(tmp_path, capsys):
    pytest.importorskip("transformers")
    if not importlib.util.find_spec("vllm"):
        pytest.skip("the check before the run needs vLLM")
    Path("grader.py").write_text(f"def score(response):\n    raise ValueError({OWN!r})\n")
    model = make_tiny_model(tmp_path / "tiny")
    with pytest.raises(UserError) as caught:
        executor.train(model, ROWS, "grader.py:score", set={"seed": 2}, out="run")
    assert f"ValueError: {OWN}" in str(caught.value)
    assert str(caught.value).endswith("reward_on_error (give a key as set={'its.path': value})")
    assert OWN not in capsys.readouterr().out
