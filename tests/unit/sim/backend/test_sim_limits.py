"""The limits of a simulation must leave it some time."""

import pytest

from sim.backend.config import SimConfig


@pytest.mark.parametrize("name", ["max_sim_s", "tool_timeout_s"])
@pytest.mark.parametrize("seconds", [0, -1])
def test_a_time_limit_must_be_positive(name, seconds):
    with pytest.raises(ValueError, match=f"{name} must be positive"):
        SimConfig(**{name: seconds})
