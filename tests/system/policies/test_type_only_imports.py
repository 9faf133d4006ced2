"""Of a constructor's annotations, only that of `config` must be defined at run time."""

import sys

import pytest

import sim
from executor.tasks.environments.registry import find_environment
from tests.system.tiny import write_experiment

SOURCE = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

from libra.api import Placement

if TYPE_CHECKING:
    from numpy.random import Generator

@dataclass(frozen=True)
class Config:
    size: int = 1

class Least:
    def __init__(self, config: Config, rng: Generator):
        self.placement = Placement(self.choose)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view) -> Generator:
        return (least := view.least_turns()) and (least[0], "typed")

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

class Game:
    def __init__(self, config: Config, rng: Generator | None = None):
        pass

    def reset(self, task, rng: Generator):
        pass
"""


@pytest.fixture(params=["from __future__ import annotations", *[""] * (sys.version_info >= (3, 14))])
def file(request, tmp_path):
    path = tmp_path / f"typed_{tmp_path.name}.py"
    path.write_text(request.param + SOURCE)
    return path


def test_an_environment_loads(file):
    assert find_environment({"kind": f"{file}:Game", "size": 3}).config.size == 3


def test_a_policy_runs(file, tmp_path):
    run = sim.run(write_experiment(tmp_path), f"{file}:Least")
    assert "typed" in run.record.actions.to_csv()
