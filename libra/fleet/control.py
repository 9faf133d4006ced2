"""The API through which external frameworks share a GPU pool."""

from collections.abc import Mapping, Sequence

import numpy as np

from libra.core.errors import UserError
from libra.fleet import events as ev
from libra.fleet.controller import FleetController, FleetStep
from libra.fleet.names import Priority, Role, split_cluster_id
from libra.fleet.pipeline import MoveCosts
from libra.fleet.registration import Pool, allocate_pipeline_id, register


class ControlPlane:
    """The API through which external frameworks register pipelines and request GPUs from a shared pool.

    Each call that takes `now` submits one event and returns a `FleetStep`, whose commands the caller
    executes. No call blocks: GPUs arrive as a `GrantGpus` command. A rejected call raises `UserError` and
    changes nothing.

    Args:
        rng: Used only to generate pipeline ids.
    """

    def __init__(self, pool: Pool, fleet: FleetController, rng: np.random.Generator) -> None:
        self._pool = pool
        self._fleet = fleet
        self._rng = rng
        self._given: set[str] = set()

    # Orchestrator

    def allocate_pipeline_id(self, kind: str) -> str:
        """Return a pipeline id `<kind>_<12 hex digits>` that this control plane has never issued before."""
        pipeline_id = allocate_pipeline_id(kind, self._rng, self._given)
        self._given.add(pipeline_id)
        return pipeline_id

    def register_pipeline(
        self,
        now: float,
        pipeline_id: str,
        ray_namespace: str,
        cluster_tp_configs: Mapping[str, int],
        cluster_device_mappings: Mapping[str, Sequence[int]],
        *,
        weight: float = 1.0,
        costs: MoveCosts | None = None,
    ) -> FleetStep:
        """Validate a pipeline (an RL job) and register it with the shared GPU pool.

        The `cluster_*` mappings give each role's TP size and GPU ids. `weight` sets the pipeline's share of GPUs.
        """
        spec = register(
            pipeline_id,
            cluster_tp_configs,
            cluster_device_mappings,
            self._pool,
            ray_namespace=ray_namespace,
            weight=weight,
            costs=costs,
        )
        return self._submit(now, ev.PipelineRegistered(spec))

    def admit_pipeline(self, now: float, pipeline_id: str) -> FleetStep:
        """Admit a registered pipeline, so that the pool accepts its GPU requests."""
        return self._submit(now, ev.PipelineAdmitted(pipeline_id))

    def unregister_pipeline(self, now: float, pipeline_id: str) -> FleetStep:
        """Withdraw a pipeline's requests and order it to stop. Its GPUs are freed once it confirms the stop."""
        return self._submit(now, ev.PipelineClosed(pipeline_id, "unregistered"))

    def kill_pipeline(self, now: float, pipeline_id: str) -> FleetStep:
        """Stop a pipeline that may be unresponsive, marking its GPUs unhealthy until they are confirmed free."""
        return self._submit(now, ev.PipelineFailed(pipeline_id, "killed"))

    # Scheduler

    def request_gpus(
        self, now: float, cluster_id: str, priority: Priority, *, step: int = 0, target: int | None = None
    ) -> FleetStep:
        """Request GPUs for one role of a pipeline, such as its trainer or its rollout engines.

        At `GENERATION` priority, the pool decides how many engines to wake. Any other priority requests all
        of the role's GPUs at once.

        Args:
            cluster_id: The pipeline and role, as `<pipeline_id>_<role>`.
            step: The rollout's number, for `GENERATION`.
            target: The number of trajectories needed, which `GENERATION` requires.
        """
        pipeline_id, role = split_cluster_id(cluster_id)
        if priority is not Priority.GENERATION:
            return self._submit(now, ev.GpusRequested(pipeline_id, role, priority))
        if role is not Role.ACTOR_INFER:
            raise UserError(f"request of {cluster_id}: only {Role.ACTOR_INFER} generates")
        if target is None:
            raise UserError(f"request of {cluster_id}: target is missing; give the number of trajectories")
        return self._submit(now, ev.DemandOpened(pipeline_id, step, target))

    def notify_release_gpus(self, now: float, cluster_id: str) -> FleetStep:
        """Notify the pool that a cluster (one role of a pipeline) has freed its GPUs.

        A second release is rejected.
        """
        return self._submit(now, ev.GpusReleased(*split_cluster_id(cluster_id)))

    def notify_release_then_request_gpus(
        self, now: float, cluster_id: str, then_cluster_id: str, priority: Priority
    ) -> FleetStep:
        """Atomically release the GPUs of one pipeline role (`cluster_id`) and request those of `then_cluster_id`."""
        then = ev.GpusRequested(*split_cluster_id(then_cluster_id), priority)
        return self._submit(now, ev.GpusReleased(*split_cluster_id(cluster_id), then))

    def _submit(self, now: float, event: ev.FleetEvent) -> FleetStep:
        step = self._fleet.handle(now, event)
        if step.refused:
            raise UserError(step.refused)
        return step
