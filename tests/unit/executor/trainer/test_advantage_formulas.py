"""The built-in estimators equal the papers' formulas."""

from types import SimpleNamespace

import numpy as np
import pytest

from executor.trainer.algorithms.advantages import estimate
from tests.support.papers import advantage_of

REWARDS = [1.0, 0.0, 0.25, 0.5, 0.5, 0.0, 2.0]
GROUPS = [0, 0, 0, 1, 1, 2, 2]
LENGTHS = [3, 1, 4, 1, 5, 9, 2]


@pytest.mark.parametrize("name", ["grpo", "dr_grpo", "rloo", "reinforce_pp"])
def test_each_advantage(name):
    samples = [
        SimpleNamespace(reward=reward, group_id=group, loss_mask=np.ones(length, int))
        for reward, group, length in zip(REWARDS, GROUPS, LENGTHS, strict=True)
    ]
    wanted = [advantage_of(name, each, samples) for each in samples]
    found, skipped, _ = estimate(
        name, np.array(REWARDS), np.array(GROUPS), np.array(LENGTHS), normalize_std=True
    )
    assert skipped.tolist() == [each is None for each in wanted]
    assert found.tolist() == pytest.approx([each or 0.0 for each in wanted], abs=1e-4)
