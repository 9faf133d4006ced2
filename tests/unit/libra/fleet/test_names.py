"""Words that drivers of other control planes use: they have to stay as they are."""

import pytest

from libra.core.errors import UserError
from libra.fleet.names import (
    GPU_ROLES,
    Role,
    cluster_id,
    coordinator_name,
    pipeline_actor_name,
    pipeline_namespace,
    rollout_base_port,
    split_cluster_id,
)


@pytest.mark.parametrize("role", GPU_ROLES)
@pytest.mark.parametrize("pipeline_id", ["miles_0123456789ab", "a", "odd_actor_train", "x_critic_y"])
def test_a_cluster_id_is_read_back(pipeline_id: str, role: Role) -> None:
    assert split_cluster_id(cluster_id(pipeline_id, role)) == (pipeline_id, role)


def test_cluster_ids_without_gpus_or_of_no_role_are_refused() -> None:
    with pytest.raises(UserError, match="reward has no GPUs"):
        cluster_id("a", Role.REWARD)
    for wrong in ("a_reward", "a_trainer", "actor_infer", "_actor_infer", "a_actor_infer_2"):
        with pytest.raises(UserError, match="must be <pipeline>_<role>"):
            split_cluster_id(wrong)


def test_names_and_ports_of_two_pipelines_differ() -> None:
    assert pipeline_namespace("miles_1") == "pipeline_miles_1_NS"
    assert coordinator_name("miles_1") == "rlix:coordinator:miles_1"
    assert pipeline_actor_name("miles_1") == "rlix:pipeline:miles_1"
    assert [rollout_base_port(index) for index in (1, 2, 49)] == [16_000, 17_000, 64_000]
    for index in (0, 50):
        with pytest.raises(UserError, match=f"pipeline {index}: has no ports"):
            rollout_base_port(index)
