"""The compatible names do what their namesakes do, and refuse without effect."""

import numpy as np
import pytest

from libra.core.errors import UserError
from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.control import ControlPlane
from libra.fleet.events import GrantGpus, StopPipeline, WakeRank
from libra.fleet.names import Priority, pipeline_namespace
from libra.fleet.registration import Pool
from tests.unit.libra.fleet.pools import pool


def _plane() -> ControlPlane:
    return ControlPlane(Pool(1, 4), pool(4, FairShare()), np.random.default_rng(0))


def _registered(plane: ControlPlane, infer: list[int]) -> str:
    name = plane.allocate_pipeline_id("miles")
    sizes = {"actor_train": 2, "actor_infer": 1}
    plane.register_pipeline(
        0, name, pipeline_namespace(name), sizes, {"actor_train": infer[:2], "actor_infer": infer}
    )
    return name


def test_from_registration_to_generation() -> None:
    """As a driver does it: register, admit, build engines, release, ask for generation, train, leave."""
    plane = _plane()
    name = _registered(plane, [0, 1, 2, 3])
    plane.admit_pipeline(0, name)
    infer, train = f"{name}_actor_infer", f"{name}_actor_train"
    (grant,) = plane.request_gpus(1, infer, Priority.INITIALIZATION).commands
    assert isinstance(grant, GrantGpus)
    assert grant.gpus == 0b1111
    plane.notify_release_gpus(2, infer)
    woken = plane.request_gpus(3, infer, Priority.GENERATION, step=0, target=8).commands
    assert [type(command) for command in woken] == [WakeRank] * 4
    with pytest.raises(UserError, match="it has no GPUs"):
        plane.notify_release_gpus(4, train)
    (stop,) = plane.unregister_pipeline(5, name).commands
    assert stop == StopPipeline(name, "unregistered")


def test_requests_of_strangers_are_refused() -> None:
    """Registered is not admitted; unknown is neither."""
    plane = _plane()
    name = _registered(plane, [0, 1])
    with pytest.raises(UserError, match="admit"):
        plane.request_gpus(0, f"{name}_actor_train", Priority.ACTOR_TRAINING)
    with pytest.raises(UserError, match="no pipeline of that name"):
        plane.admit_pipeline(0, "miles_0")
    with pytest.raises(UserError, match="target is missing"):
        plane.request_gpus(0, f"{name}_actor_infer", Priority.GENERATION)


def test_ids_are_never_given_twice() -> None:
    """Twelve hex digits behind the kind."""
    plane = _plane()
    ids = [plane.allocate_pipeline_id("miles") for _ in range(50)]
    assert len(set(ids)) == 50
    assert all(len(each) == len("miles_") + 12 for each in ids)


def test_the_pool_outlives_the_control_plane_that_registered_a_pipeline() -> None:
    """A53: all that matters is in the ledger."""
    fleet = pool(4, FairShare())
    name = _registered(ControlPlane(Pool(1, 4), fleet, np.random.default_rng(0)), [0, 1])
    other = ControlPlane(Pool(1, 4), fleet, np.random.default_rng(1))
    other.admit_pipeline(1, name)
    other.request_gpus(1, f"{name}_actor_train", Priority.ACTOR_TRAINING)
    assert fleet.view.free == 0b1100
