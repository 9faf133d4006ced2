"""A cost constant outside its range is refused with its file, line and key."""

import dataclasses

import pytest

from libra.core.errors import UserError
from libra.cost.config import CostConfig
from tests.support.full_size import for_simulator
from tests.system.tiny import write_experiment


def numeric_keys(config, path):
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from numeric_keys(value, f"{path}.{field.name}")
        elif isinstance(value, float):
            yield f"{path}.{field.name}"


def refusal(folder, key, value):
    with pytest.raises(UserError, match=rf"tiny\.yaml:\d+: {key}\b") as refused:
        for_simulator(write_experiment(folder, {key: value}))
    return str(refused.value)


@pytest.mark.parametrize("key", list(numeric_keys(CostConfig(), "cost")))
def test_no_cost_may_be_negative(tmp_path, key):
    assert "-1" in refusal(tmp_path, key, -1)


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("cost.train.compute.gemm_efficiency", 0, "must lie in (0, 1]"),
        ("cost.train.adam_efficiency", 0, "must lie in (0, 1]"),
        ("cost.train.dp_overlap", 1.5, "must lie in [0, 1]"),
        ("cost.migration.node_share", 0, "must lie in (0, 1]"),
        ("cost.migration.network_share", 1.5, "must lie in (0, 1]"),
        ("cost.sync.h2d_gib_per_s", 0, "must be positive"),
        ("cost.sync.storage_read_gib_per_s", 0, "must be positive"),
    ],
)
def test_shares_and_bandwidths_keep_their_ranges(tmp_path, key, value, message):
    assert message in refusal(tmp_path, key, value)
