"""A deep pipeline must be clearly faster than a shallow one."""

import pytest

from libra.cost.training.layout import TrainLayout
from libra.planner.problem import Plan
from libra.planner.train_options import shallowest


@pytest.mark.parametrize(
    ("steps_s", "stages"),
    [
        ({32: 100, 16: 101, 8: 102, 4: 102.5}, 8),
        ({32: 100, 16: 102, 8: 110}, 16),
        ({32: 100, 16: 110}, 32),
        ({8: 100, 1: 101}, 8),
    ],
)
def test_the_shallowest_pipeline_wins_among_those_about_as_fast(steps_s, stages):
    timed = [(Plan(TrainLayout(pp=pp, dp=32 // pp), (8,)), step_s) for pp, step_s in steps_s.items()]
    assert shallowest(timed).train.pp == stages
