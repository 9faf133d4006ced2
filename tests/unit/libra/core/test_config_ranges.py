"""The range checks of config classes."""

import math
from types import SimpleNamespace

import pytest

from libra.core.ranges import within


@pytest.mark.parametrize(
    ("interval", "ends"), [("[0, 1]", (0, 1)), ("[0, 1)", (0,)), ("(0, 1]", (1,)), ("(0, 1)", ())]
)
@pytest.mark.parametrize("value", [-0.1, 0, 0.5, 1, 1.1, math.nan])
def test_a_fraction_is_checked_at_both_ends_and_the_bad_field_is_named_first(interval, ends, value):
    config = SimpleNamespace(unset=None, fraction=value)
    if value in (0.5, *ends):
        within(config, interval, "unset", "fraction")
    else:
        with pytest.raises(ValueError, match=r"^fraction ") as error:
            within(config, interval, "unset", "fraction")
        assert str(error.value) == f"fraction must lie in {interval}, got {value}"
