"""A policy's state goes into checkpoints, comes back at a resume, and lets the resumed attempt replay."""

import sys
from collections import defaultdict, deque
from typing import NamedTuple

import numpy as np
import pytest

import executor
from libra.api import Admission, AdmissionConfig, SetTimer, TrainStepFinished
from libra.core.errors import PolicyError, UserError
from libra.core.ids import EndReason
from libra.policies.base import STATE_FILE, load_states, save_states
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import FakeTrainer, run_fake


class Forgetful(Admission):
    def __init__(self, config: AdmissionConfig, rng):
        super().__init__(config, rng)
        self.seen = {}

    def on_event(self, now, event, view):
        yield from super().on_event(now, event, view)
        if isinstance(event, TrainStepFinished):
            self.seen[event.version] = True
            yield SetTimer("seen", now + 1000, str(list(self.seen)))


class Remembers(Forgetful):
    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


class Holds:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = {"x": state["x"]}


def killed_in_step_three(folder, policy):
    named = f"policies.admission.kind={__name__}:{policy.__name__}"
    run_fake(folder, named, trainer=FakeTrainer(fail_at=3))
    return named


def last_seen(run):
    return Run.open(run.outcome.attempt).actions.query("key == 'seen'").reason.iloc[-1]


def test_the_state_survives_a_resume_which_replays(tmp_path, capsys):
    resumed = run_fake(tmp_path, killed_in_step_three(tmp_path, Remembers))
    assert last_seen(resumed) == "[1, 2, 3]"
    assert "without its state" not in capsys.readouterr().err
    assert replay(resumed.outcome.attempt).difference == ""


def test_a_resume_warns_of_a_policy_without_state_dict(tmp_path, capsys):
    named = killed_in_step_three(tmp_path, Forgetful)
    assert "without its state" not in capsys.readouterr().err
    assert last_seen(run_fake(tmp_path, named)) == "[3]"
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "without its state" in line]
    assert "admission policy Forgetful" in line
    assert "state_dict" in line
    assert line.removeprefix("warning: ") in executor.reopen(tmp_path / "run").warnings


def test_a_resume_warns_where_the_checkpoint_has_no_state(tmp_path, capsys):
    named = killed_in_step_three(tmp_path, Remembers)
    (tmp_path / "run/checkpoints/step-000002" / STATE_FILE).unlink()
    assert last_seen(run_fake(tmp_path, named)) == "[3]"
    assert "step-000002 has none for it" in capsys.readouterr().err


def test_the_last_checkpoint_has_its_step_too(tmp_path):
    named = f"policies.admission.kind={__name__}:Remembers"
    run_fake(tmp_path, named, "executor.checkpoint.interval_steps=0")
    assert last_seen(run_fake(tmp_path, named, "total_steps=4")) == "[1, 2, 3, 4]"


class Seen(NamedTuple):
    reward: float


SPOILERS = {
    "named tuple": lambda: Seen(1.0),
    "exception": lambda: 1 / 0,
    "exit": sys.exit,
    "huge integer": lambda: 10**5000,
    "long doubles": lambda: np.ones(2, np.longdouble),
    "key": lambda: {object(): 1},
}


class Spoils(Remembers):
    from_step, spoiler = 1, "named tuple"

    def state_dict(self):
        return {"seen": SPOILERS[self.spoiler]() if self.from_step in self.seen else self.seen}


SPOILS = (
    f"policies.admission.kind={__name__}:Spoils",
    "total_steps=5",
    "executor.checkpoint.interval_steps=50",
)


def test_a_state_that_cannot_be_saved_ends_the_run_after_its_first_step_and_it_resumes(tmp_path, monkeypatch):
    run = run_fake(tmp_path, *SPOILS)
    assert isinstance(run.outcome.error, PolicyError)
    assert "Spoils cannot be saved: state_dict()['seen'] holds a Seen; convert" in str(run.outcome.error)
    (checkpoint,) = (run.root / "checkpoints").iterdir()
    assert checkpoint.name == f"step-{run.trainer.version:06d}" <= "step-000002"
    monkeypatch.setattr(Spoils, "from_step", None)
    resumed = run_fake(tmp_path, *SPOILS)
    assert resumed.outcome.reason is EndReason.STEPS_DONE
    assert min(resumed.trainer.batches) == run.trainer.version + 1


@pytest.mark.parametrize("spoiler", SPOILERS)
def test_a_state_that_spoils_later_blocks_no_checkpoint(tmp_path, monkeypatch, spoiler):
    monkeypatch.setattr(Spoils, "from_step", 3)
    monkeypatch.setattr(Spoils, "spoiler", spoiler)
    run = run_fake(tmp_path, *SPOILS)
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    assert (run.root / "checkpoints/step-000005/trainer").is_dir()
    assert (run.root / "final").is_dir()
    (line,) = [line for line in executor.reopen(run.root).warnings if "Spoils" in line]
    assert line.startswith("the checkpoint of step 5 lacks a policy's state")


def test_one_state_that_cannot_be_saved_costs_no_other():
    errors, loaded = [], {"routing": Holds(), "training": Holds()}
    content = save_states(
        {"routing": Holds({"x": object()}), "training": Holds({"x": np.nan})}, errors.append
    )
    assert (len(errors), load_states(loaded, content, "file")) == (1, ["training"])
    assert np.isnan(loaded["training"].state["x"])


def test_values_come_back_with_their_types():
    plain = {1: (2, "é"), (3, 4): {5}, "set": frozenset([6]), "q": deque([[7]], 3), None: float("inf")}
    loaded = Holds()
    state = {"x": [plain, np.float32(0.5), np.eye(2, dtype=np.float32)]}
    load_states({"routing": loaded}, save_states({"routing": Holds(state)}), "file")
    back, number, array = loaded.state["x"]
    assert repr(back) == repr(plain)
    assert number == 0.5
    assert repr(array) == repr(state["x"][2])


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"a": {2: defaultdict(int)}}, r"state_dict\(\)\['a'\]\[2\] holds a defaultdict; convert"),
        (None, "return a dict"),
    ],
)
def test_a_state_that_would_not_come_back_is_refused(state, expected):
    with pytest.raises(PolicyError, match=expected):
        save_states({"routing": Holds(state)})


def test_a_state_that_cannot_be_loaded_names_the_way_out():
    with pytest.raises(PolicyError, match=r"load_state_dict: KeyError: 'x'.*remove file"):
        load_states({"routing": Holds()}, save_states({"routing": Holds({})}), "file")
    with pytest.raises(UserError, match=r"file: damaged.*remove it"):
        load_states({"routing": Holds()}, b'{"routing": {"di', "file")
