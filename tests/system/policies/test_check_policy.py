"""`sim.check_policy` passes every policy that Libra ships, and names each kind of fault."""

import ast
import random
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

import sim
from libra import api
from libra.core.errors import PolicyError
from libra.policies.registry import BUILT_IN
from tests.support.spinning import SkipsMost, SkipsSolved

BUILT_INS = [kind for _, kind in BUILT_IN]


@pytest.fixture(autouse=True)
def records(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("kind", BUILT_INS)
def test_a_built_in_passes_and_leaves_nothing(kind, records):
    sim.check_policy(kind)
    assert not list(records.iterdir())


@dataclass(frozen=True)
class Config:
    pass


class Sound:
    def __init__(self, config: Config, rng):
        self.placement = api.Placement(self.choose)
        self.num_steps = 0

    def on_event(self, now, event, view):
        self.num_steps += isinstance(event, api.TrainStepFinished)
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        ready = [each.replica_id for each in view.replicas.values() if each.status is api.ReplicaStatus.READY]
        return (ready[self.pick(trajectory) % len(ready)], "picked") if ready else None

    def pick(self, trajectory):
        return trajectory.group_id


class Saves(Sound):
    def state_dict(self):
        return {"num_steps": self.num_steps}

    def load_state_dict(self, state):
        self.num_steps = state["num_steps"]


class RestoresNothing(Saves):
    def load_state_dict(self, state):
        pass


class CountsSteps(Saves):
    def on_event(self, now, event, view):
        if isinstance(event, api.WeightsPublished):
            assert event.version == self.num_steps
        return super().on_event(now, event, view)


class CountsFromZero(CountsSteps):
    def state_dict(self):
        return {"num_steps": 0}


class SpoilsItsState(Saves):
    def state_dict(self):
        return {"num_steps": self.num_steps if self.num_steps < 4 else object()}


class Tally(Saves):
    sent = Counter()  # noqa: RUF012

    def pick(self, trajectory):
        self.sent[0] += 1
        return self.sent[0]


class Dice(Saves):
    def pick(self, trajectory):
        return random.randrange(4)


class ReadsAClock(Saves):
    def pick(self, trajectory):
        return hash(str(time.perf_counter_ns()))


class IgnoresLosses(Saves):
    def choose(self, trajectory, view):
        return (0, "the first") if view.replicas else None


class ForgetsFailedTurns(Saves):
    ignores = frozenset({api.TurnFailed})


class Spins(Saves):
    delay_s = 0

    def on_event(self, now, event, view):
        if isinstance(event, api.RunStarted | api.TimerFired):
            yield api.SetTimer("again", now + self.delay_s, "try again")


class Ticks(Spins):
    delay_s = 60


class Writes(Saves):
    def pick(self, trajectory):
        trajectory.start_latency_s = 1.0
        return 0


class FetchesForEver(api.Admission):
    def on_event(self, now, event, view):
        actions = list(super().on_event(now, event, view))
        if actions or view.fetching or len(view.backlog) >= 16:
            return actions
        return [api.FetchPrompts(16, "keep the backlog full")]

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (Tally, r"class-level state: the run changed Tally\.sent .*test_check_policy.py:\d+.*__init__"),
        (Dice, r"nondeterminism: Dice\.pick .*test_check_policy.py:\d+. drew from random"),
        (ReadsAClock, r"nondeterminism: at seq \d+ policy ReadsAClock answered"),
        (IgnoresLosses, "in a run with faults: invariant I7: .* is lost; submit a READY"),
        (ForgetsFailedTurns, r"in a run with faults: the run stalled.*\d+ ready"),
        (Spins, "endless timers: policy Spins keeps renewing its timer 'again'"),
        (Ticks, "endless timers: policy Ticks"),
        (Writes, "I10: .*start_latency_s"),
        (CountsFromZero, "in a resumed run: .*AssertionError"),
        (FetchesForEver, r"in a run without spare prompts: .* fetch none once view\.source_exhausted"),
        (SkipsSolved, "in a run of many epochs: .* without a start: policy SkipsSolved"),
        (SpoilsItsState, "SpoilsItsState cannot be saved: .* holds a object"),
    ],
)
def test_a_fault_is_named_and_its_record_kept(policy, expected, records):
    with pytest.raises(PolicyError, match=expected) as raised:
        sim.check_policy(policy)
    directory = str(raised.value).partition("what happened is in ")[2].split()[0]
    assert (Path(directory) / "events.parquet").is_file()


@pytest.mark.parametrize("policy", [CountsSteps, SkipsMost])
def test_a_policy_may_count_steps_over_a_resume_or_skip_most_prompts(policy):
    sim.check_policy(policy)


def test_a_state_that_does_not_come_back_is_named():
    with pytest.raises(PolicyError, match=r"RestoresNothing: state_dict\(\) after load_state_dict"):
        sim.check_policy(RestoresNothing)


def test_a_policy_without_state_dict_passes_with_a_warning():
    with pytest.warns(UserWarning, match="Sound resumes without its state"):
        sim.check_policy(Sound)


class SavedAdmission(api.Admission):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class UnpreparedFirst(SavedAdmission):
    """Looks past the environments that have been started ahead."""

    def order(self, view, num_groups):
        backlog = list(view.backlog.values())
        return backlog[view.num_prepared :] + backlog[: view.num_prepared]


class DeclaresItsOrder(UnpreparedFirst):
    admits_in_order = False


def test_an_order_that_fails_only_with_start_ahead_warns_and_the_hint_shows_why():
    with pytest.warns(UserWarning, match="UnpreparedFirst fails with start_ahead") as caught:
        sim.check_policy(UnpreparedFirst)
    hinted = ast.literal_eval(str(caught[0].message).partition("set=")[2])
    with pytest.raises(PolicyError, match="I12"):
        sim.check_policy(UnpreparedFirst, set=hinted)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("policy", [SavedAdmission, DeclaresItsOrder])
def test_an_admission_policy_that_keeps_or_declares_its_order_passes_without_a_warning(policy, records):
    sim.check_policy(policy)
    assert not list(records.iterdir())


class OrdersIds(api.Admission):
    def order(self, view, num_groups):
        return list(view.backlog)


class OrdersInPlace(api.Admission):
    def order(self, view, num_groups):
        return list(view.backlog.values()).reverse()


@pytest.mark.parametrize(("policy", "returned"), [(OrdersIds, "0 as an item"), (OrdersInPlace, "None")])
def test_an_order_of_anything_but_trajectories_is_named(policy, returned):
    with pytest.raises(PolicyError, match=rf"order\(\) returned {returned}; it must return trajectories"):
        sim.check_policy(policy)
