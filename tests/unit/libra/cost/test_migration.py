"""Copies of KV: bytes by hand, the measured points, and which link counts."""

import pytest

from libra.core.errors import UserError
from libra.cost.hardware import GIB, find_gpu, find_model
from libra.cost.kv_transfer import MigrationCost, MigrationCostConfig
from libra.cost.sync import SyncCost


def cost(gpu: str = "H200", model: str = "Qwen3-14B", **config) -> MigrationCost:
    return MigrationCost(SyncCost(find_gpu(gpu), find_model(model)), MigrationCostConfig(**config))


def test_bytes_are_those_of_all_gpus_of_the_target():
    per_token = 2 * 40 * 8 * 128 * 2  # K and V, layers, KV heads, width, bf16
    assert cost().num_bytes(1_000, 1) == cost().num_bytes(1_000, 8) == 1_000 * per_token
    assert cost().num_bytes(1_000, 16) == 2 * 1_000 * per_token  # 16 GPUs hold 8 heads twice


@pytest.mark.parametrize(
    ("tokens", "measured_s"), [(2_048, 2.493e-3), (8_192, 7.519e-3), (32_768, 27.567e-3)]
)
def test_within_a_node_as_measured_on_h200(tokens, measured_s):
    here = cost(latency_s=0.9e-3)
    seconds = here.copy_s(here.num_bytes(tokens, 1), 1, 1, same_node=True)
    assert seconds == pytest.approx(measured_s, rel=0.05)


def test_the_replica_with_fewer_gpus_counts_and_the_network_between_nodes():
    one = cost(latency_s=0.0)
    alone = one.copy_s(GIB, 1, 1, same_node=True)
    assert one.copy_s(GIB, 4, 1, same_node=True) == alone
    assert one.copy_s(GIB, 2, 4, same_node=True) == pytest.approx(alone / 2)
    network = 0.8 * find_gpu("H200").network_bytes_per_s
    assert one.copy_s(GIB, 1, 1, same_node=False) == pytest.approx(GIB / network)
    assert one.copy_s(0, 1, 1, same_node=False) == 0.0


def test_a_replica_has_at_least_one_gpu():
    with pytest.raises(UserError, match="tp must be at least 1"):
        cost().num_bytes(1, 0)


@pytest.mark.parametrize("same_node", [True, False])
@pytest.mark.parametrize(("source", "target"), [(1, 1), (4, 1), (2, 16)])
def test_a_copy_takes_its_latency_and_each_token(source, target, same_node):
    here = cost()
    per_token_s = here.per_token_s(source, target, same_node=same_node)
    seconds = here.copy_s(here.num_bytes(1_000, target), source, target, same_node=same_node)
    assert here.config.latency_s + 1_000 * per_token_s == pytest.approx(seconds)
