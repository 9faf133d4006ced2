"""What a driver gives becomes a pipeline, or is refused by the first rule that it breaks."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest

from libra.fleet.names import Role, pipeline_namespace
from libra.fleet.pipeline import gpu_ids
from libra.fleet.registration import Pool, RegistrationRefused, allocate_pipeline_id, register
from tests.unit.libra.fleet.pools import ev, pool

TP = {"actor_train": 2, "actor_infer": 1}
GPUS = {"actor_train": [0, 1], "actor_infer": [0, 1, 2, 3]}


def _register(pipeline_id: Any = "a", tp: Any = TP, gpus: Any = GPUS, **more: Any) -> Any:
    return register(pipeline_id, tp, gpus, more.pop("pool", Pool(2, 4)), **more)


def test_ids_are_sorted_once_and_ranks_are_looked_up() -> None:
    """Rank 1 of a pool with a gap has GPU 2, whatever order the driver gave."""
    spec = _register(gpus={"actor_train": [3, 2], "actor_infer": [3, 0, 2]})
    assert spec.clusters[Role.ACTOR_TRAIN].gpu_ids == (2, 3)
    assert [gpu_ids(rank) for rank in spec.rollout.ranks] == [(0,), (2,), (3,)]


def test_reward_is_registered_and_has_no_gpus() -> None:
    assert Role.REWARD not in _register(tp=TP | {"reward": 1}, gpus=GPUS | {"reward": []}).clusters


def test_whole_nodes_make_a_rank() -> None:
    infer = {"actor_infer": range(8)}
    assert len(_register(tp={"actor_infer": 8}, gpus=infer).rollout.ranks) == 1


@pytest.mark.parametrize(
    ("tp", "infer", "is_right"),
    [
        (2, [1, 2], True),
        (2, [0, 2], False),
        (2, [3, 4], False),
        (2, [0, 1, 6, 7], True),
        (1, [0, 3, 5], True),
    ],
)
def test_a_rank_has_neighbours_of_one_node(tp: int, infer: list[int], is_right: bool) -> None:
    if is_right:
        assert _register(tp={"actor_infer": tp}, gpus={"actor_infer": infer}).rollout.tp == tp
    else:
        with pytest.raises(RegistrationRefused, match=r"^cluster_device_mappings.actor_infer: a rank of 2"):
            _register(tp={"actor_infer": tp}, gpus={"actor_infer": infer})


def _with(table: Mapping[str, Any], **changes: Any) -> dict[str, Any]:
    return {name: value for name, value in (table | changes).items() if value is not None}


WRONG: list[tuple[dict[str, Any], str, str]] = [
    ({"pipeline_id": ""}, "pipeline_id", "''"),
    ({"pipeline_id": " "}, "pipeline_id", "' '"),
    ({"pipeline_id": 7}, "pipeline_id", "7 must be text"),
    ({"pipeline_id": "a:b"}, "pipeline_id", "'a:b' must have no colon"),
    ({"ray_namespace": ""}, "ray_namespace", "'' must be 'pipeline_a_NS'"),
    ({"ray_namespace": "shared"}, "ray_namespace", "'shared'"),
    ({"weight": 0.0}, "weight", "0.0 must be above 0"),
    ({"weight": float("inf")}, "weight", "inf"),
    ({"tp": {}}, "cluster_tp_configs", "is empty"),
    ({"gpus": {}}, "cluster_device_mappings", "is empty"),
    ({"tp": _with(TP, actor_train=None)}, "cluster_tp_configs.actor_train", "is missing"),
    ({"gpus": _with(GPUS, actor_train=None)}, "cluster_device_mappings.actor_train", "is missing"),
    ({"tp": _with(TP, trainer=1), "gpus": _with(GPUS, trainer=[0])}, "cluster_tp_configs.trainer", "no such"),
    ({"tp": {"critic": 1}, "gpus": {"critic": [0]}}, "cluster_device_mappings.actor_infer", "is missing"),
    ({"tp": _with(TP, actor_infer=0)}, "cluster_tp_configs.actor_infer", "0 must be a whole number above 0"),
    ({"tp": _with(TP, actor_infer=1.0)}, "cluster_tp_configs.actor_infer", "1.0 must be a whole number"),
    ({"tp": _with(TP, actor_infer=True)}, "cluster_tp_configs.actor_infer", "True must be a whole number"),
    ({"tp": _with(TP, reward=0), "gpus": _with(GPUS, reward=[])}, "cluster_tp_configs.reward", "0 must be"),
    ({"gpus": _with(GPUS, actor_infer=[])}, "cluster_device_mappings.actor_infer", "names no GPU"),
    ({"tp": _with(TP, reward=1), "gpus": _with(GPUS, reward=[0])}, "cluster_device_mappings.reward", "[0]"),
    ({"gpus": _with(GPUS, actor_infer=[0, 1, 1])}, "cluster_device_mappings.actor_infer", "GPU 1 is given twice"),
    ({"gpus": _with(GPUS, actor_infer=["0"])}, "cluster_device_mappings.actor_infer", "'0' is not a GPU id"),
    ({"gpus": _with(GPUS, actor_infer=[0, 8])}, "cluster_device_mappings.actor_infer", "no GPU 8"),
    ({"gpus": _with(GPUS, actor_infer=[-1])}, "cluster_device_mappings.actor_infer", "no GPU -1"),
    ({"tp": _with(TP, actor_infer=4), "gpus": _with(GPUS, actor_infer=range(6))},
     "cluster_device_mappings.actor_infer", "6 GPUs do not make whole ranks of 4"),
    ({"tp": _with(TP, actor_train=3), "gpus": _with(GPUS, actor_train=[0, 1, 2])},
     "cluster_tp_configs.actor_train", "3 must be 1, 2, 4, 8"),
    ({"gpus": _with(GPUS, actor_train=[4, 5])}, "cluster_device_mappings.actor_train", "GPUs 4-5 are not among"),
]  # fmt: skip


@pytest.mark.parametrize(("changes", "field", "problem"), WRONG, ids=[f"{w[1]}-{w[2][:20]}" for w in WRONG])
def test_each_rule_names_field_and_value(changes: dict[str, Any], field: str, problem: str) -> None:
    with pytest.raises(RegistrationRefused) as caught:
        _register(**changes)
    assert caught.value.field == field
    assert problem in str(caught.value)
    assert "\n" not in str(caught.value)


def test_ids_are_unique_and_so_are_their_namespaces() -> None:
    """The same generator again gives the same id, unless that is taken."""
    first = allocate_pipeline_id("miles", np.random.default_rng(0))
    second = allocate_pipeline_id("miles", np.random.default_rng(0), {first})
    kind, _, digits = first.rpartition("_")
    assert (kind, len(bytes.fromhex(digits))) == ("miles", 6)
    assert pipeline_namespace(first) != pipeline_namespace(second)
    with pytest.raises(RegistrationRefused, match="kind: 'a:b'"):
        allocate_pipeline_id("a:b", np.random.default_rng(0))


def test_a_refused_registration_leaves_the_pool_as_it_was() -> None:
    """Another pipeline of the same name, and one for a larger pool."""
    fleet = pool(4)
    spec = _register(pool=Pool(1, 4))
    for event in (ev.PipelineRegistered(spec), ev.PipelineAdmitted("a")):
        assert not fleet.handle(0, event).refused
    before = {name: pipeline.spec for name, pipeline in fleet.view.pipelines.items()}
    other = _register(gpus=GPUS | {"actor_infer": [0, 1]}, pool=Pool(1, 4))
    elsewhere = _register("b", gpus={"actor_train": [4, 5], "actor_infer": [4, 5, 6]})
    for wrong, problem in ((other, "registered with other GPUs"), (elsewhere, "the pool has no GPU 4")):
        step = fleet.handle(1, ev.PipelineRegistered(wrong))
        assert problem in step.refused
        assert not step.commands
        assert {name: pipeline.spec for name, pipeline in fleet.view.pipelines.items()} == before
        assert fleet.view.free == fleet.view.all_gpus
    assert "no pipeline of that name is registered" in fleet.handle(2, ev.PipelineAdmitted("b")).refused
