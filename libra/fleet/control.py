"""The API for external frameworks: `ControlPlane` for the GPU pool, `Coordinator` for one pipeline's engines.

`Coordinator` yields the operations that move an engine through these states:

    shell (not built) -> offloaded -> loading -> active -> disabling -> offloaded -> ...

- To sleep, it closes routing, aborts turns, releases memory, and confirms that the memory is free.
- To wake, it restores memory, loads the latest published weights (initially step -1), and opens routing.
- If either fails, the engine becomes `broken` and gets no turns. The caller reports the failure to the pool.
- A weight sync reaches all active engines or raises. Paused engines resume either way.
"""

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

import numpy as np

from libra.core.errors import UserError
from libra.core.ids import Word
from libra.core.value import value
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
        """Validate a pipeline and register it with the pool.

        `libra.fleet.registration.register` explains the arguments.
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
        """Atomically release the GPUs of `cluster_id` and request those of `then_cluster_id`."""
        then = ev.GpusRequested(*split_cluster_id(then_cluster_id), priority)
        return self._submit(now, ev.GpusReleased(*split_cluster_id(cluster_id), then))

    def _submit(self, now: float, event: ev.FleetEvent) -> FleetStep:
        step = self._fleet.handle(now, event)
        if step.refused:
            raise UserError(step.refused)
        return step


class EngineState(Word):
    """The lifecycle state of an inference engine. `SHELL` means that it has not been built yet."""

    SHELL = "shell"
    OFFLOADED = "offloaded"
    LOADING = "loading"
    ACTIVE = "active"
    DISABLING = "disabling"
    BROKEN = "broken"


class EngineWork(Word):
    """An operation on inference engines during sleep, wake-up or weight sync."""

    CLOSE_ROUTING = "close_routing"
    ABORT = "abort"
    PAUSE = "pause"
    FREE_MEMORY = "free_memory"
    CONFIRM_FREE = "confirm_free"
    TAKE_MEMORY = "take_memory"
    LOAD_WEIGHTS = "load_weights"
    RESUME = "resume"
    OPEN_ROUTING = "open_routing"


TO_SLEEP: Final = (
    EngineWork.CLOSE_ROUTING,
    EngineWork.ABORT,
    EngineWork.PAUSE,
    EngineWork.FREE_MEMORY,
    EngineWork.CONFIRM_FREE,
)


@value
class OnEngines:
    """An instruction to run one operation on several engines concurrently.

    Attributes:
        step: The train step of the weights to load, if the operation loads weights.
    """

    work: EngineWork
    engines: tuple[int, ...]
    step: int


EngineSteps: TypeAlias = Generator[OnEngines, Any, None]


class Coordinator:
    """Sequences the sleep, wake-up and weight sync operations of one pipeline's inference engines.

    An engine's index is the `rank` in the GPU pool's commands.
    """

    def __init__(self, pipeline_id: str, num_engines: int) -> None:
        self._pipeline_id = pipeline_id
        self._states = [EngineState.SHELL] * num_engines
        self._ready_step: int | None = None
        self._is_bootstrapped = False

    def get_active_engines(self) -> tuple[int, ...]:
        """Return the indices of the engines that can serve requests."""
        return self._in_state(EngineState.ACTIVE)

    def state(self, engine: int) -> EngineState:
        """Return an engine's lifecycle state."""
        return self._states[engine]

    def publish_cache_ready_step(self, step: int) -> None:
        """Record that the weights of `step` are in host memory, for waking engines to load.

        Step -1 stands for the initial weights.
        """
        if self._ready_step is not None and step < self._ready_step:
            self._reject(f"publish step {step}", f"step {self._ready_step} is published already")
        self._ready_step = step

    def bootstrap_active_engines(self, active: Collection[int]) -> None:
        """Record that the engines are built, with those in `active` serving and the others offloaded.

        Call this only once. `active` may be empty, and must be if no weights are published yet.
        """
        if self._is_bootstrapped:
            self._reject("bootstrap", "its engines have been built already")
        if active and self._ready_step is None:
            self._reject("bootstrap", f"engines {sorted(active)} would serve unpublished weights")
        self._is_bootstrapped = True
        for engine in range(len(self._states)):
            self._states[engine] = EngineState.ACTIVE if engine in active else EngineState.OFFLOADED

    def resize_infer(self, remove: Iterable[int] = (), add: Iterable[int] = ()) -> EngineSteps:
        """Yield the operations that put the engines in `remove` to sleep and then wake those in `add`.

        Raises:
            UserError: On the first iteration, before any change, if an engine is in the wrong state or there
                are no published weights to wake with.
        """
        asleep, awake = tuple(sorted(remove)), tuple(sorted(add))
        self._require(asleep, EngineState.ACTIVE, "put to sleep")
        self._require(awake, EngineState.OFFLOADED, "wake")
        if awake and self._ready_step is None:
            self._reject(f"wake engines {awake}", "no weights are published yet")
        yield from self._change(asleep, TO_SLEEP, EngineState.DISABLING, EngineState.OFFLOADED)
        yield from self._change(awake, self._wake_operations(), EngineState.LOADING, EngineState.ACTIVE)

    def sync_base_weights_to_active(self, step: int) -> EngineSteps:
        """Publish the weights of `step`, and yield the operations that load them into any active engines."""
        self.publish_cache_ready_step(step)
        active = self.get_active_engines()
        if not active:
            return
        yield OnEngines(EngineWork.PAUSE, active, step)
        try:
            yield OnEngines(EngineWork.LOAD_WEIGHTS, active, step)
        finally:
            yield OnEngines(EngineWork.RESUME, active, step)

    def _wake_operations(self) -> Iterator[EngineWork]:
        """Yield the operations that wake engines and load the latest weights.

        A weight sync skips engines that are still waking, so the load repeats if newer weights appear
        meanwhile.
        """
        yield EngineWork.TAKE_MEMORY
        loaded_step = self._ready_step
        yield EngineWork.LOAD_WEIGHTS
        for work in (EngineWork.RESUME, EngineWork.OPEN_ROUTING):
            yield work
            while loaded_step != self._ready_step:
                yield EngineWork.PAUSE
                loaded_step = self._ready_step
                yield EngineWork.LOAD_WEIGHTS
                yield EngineWork.RESUME

    def _change(
        self,
        engines: tuple[int, ...],
        works: Iterable[EngineWork],
        meanwhile: EngineState,
        then: EngineState,
    ) -> EngineSteps:
        if not engines:
            return
        self._set(engines, meanwhile)
        try:
            for work in works:
                step = -1 if self._ready_step is None else self._ready_step
                # Use the current step, because newer weights may have been published meanwhile.
                yield OnEngines(work, engines, step)
        except BaseException:
            self._set(engines, EngineState.BROKEN)
            raise
        self._set(engines, then)

    def _in_state(self, state: EngineState) -> tuple[int, ...]:
        return tuple([engine for engine, its in enumerate(self._states) if its is state])

    def _set(self, engines: tuple[int, ...], state: EngineState) -> None:
        for engine in engines:
            self._states[engine] = state

    def _require(self, engines: tuple[int, ...], state: EngineState, what: str) -> None:
        for engine in engines:
            if not 0 <= engine < len(self._states):
                self._reject(f"{what} engine {engine}", f"it has engines 0 to {len(self._states) - 1}")
            if self._states[engine] is not state:
                self._reject(f"{what} engine {engine}", f"it is {self._states[engine]}, not {state}")

    def _reject(self, what: str, why: str) -> None:
        raise UserError(f"{self._pipeline_id}: {what}: {why}")
