"""The `sim:` block of a fleet config, and checks of the settings that a simulated GPU pool cannot honour.

This module also builds a pipeline's simulated cluster.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, fields, replace
from math import isnan
from typing import Any, Literal

from libra.config.reading.tree import Document
from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.core.ids import NodeId
from libra.core.ranges import at_least, not_negative, positive
from libra.fleet.pipeline import PipelineSpec
from libra.job.choices import is_chosen
from libra.job.deriving.asynchrony import staleness_window
from libra.job.fleet import ResolvedFleet
from libra.job.policies.sections import kind_key, section_key
from libra.job.resolved import Resolved
from libra.policies.base import SHARED_SETTINGS
from libra.record.fleet_runs.metrics import FleetRun, Standing
from libra.workloads.environment import episode_slots, prompt_limit
from sim.backend.cluster import build_backend
from sim.backend.config import FaultConfig, SimConfig
from sim.backend.driver import SimulatedBackend


@dataclass(frozen=True, slots=True)
class FleetFaultConfig:
    """The number of pipelines that get each kind of injected fault.

    The fleet's seed picks the pipelines and steps.
    """

    raising: int = 0
    """The number of pipelines in which a train step raises an error."""
    deaf: int = 0
    """The number of pipelines in which a replica never responds to a wake command."""
    silent: int = 0
    """The number of pipelines that stop responding entirely, until the pool closes them after `fleet.lease_s`."""

    def __post_init__(self) -> None:
        at_least(self, 0, "raising", "deaf", "silent")

    @property
    def total(self) -> int:
        """The total number of pipelines with an injected fault."""
        return self.raising + self.deaf + self.silent


@dataclass(frozen=True, slots=True)
class FleetSimConfig:
    """Settings for simulating a GPU pool that several pipelines share."""

    poll_s: float = 10.0
    """The interval between polls of each pipeline's load and progress."""
    stop_s: float = 5.0
    """The time that a stopped pipeline's processes take to exit."""
    max_sim_s: float | None = None
    """The simulated time after which the run is cut off. With null, it goes on while steps finish."""
    window_s: float = 3600.0
    """The length of the time windows over which fairness is reported."""
    rollouts: Literal["auto", "fluid", "turns"] = "auto"
    """How rollouts are simulated. `fluid` models progress as a rate. `turns` simulates every turn under the
    pipeline's own policies, which is slower. `auto` takes `fluid` unless that would leave out a setting.
    """
    signals_demand: bool = True
    """Whether pipelines announce their need for GPUs before a rollout starts. Otherwise, a pool whose engines
    are all asleep never wakes one.
    """
    debug: bool = False
    """Whether to verify the pool's GPU bookkeeping from scratch after every event."""
    faults: FleetFaultConfig = field(default_factory=FleetFaultConfig)

    def __post_init__(self) -> None:
        positive(self, "poll_s", "max_sim_s", "window_s")
        not_negative(self, "stop_s")


def check_modelled(resolved: Resolved) -> None:
    """Raise UserError if a pipeline has a `sim` setting that only a run of its own follows."""
    for name in ("group_reward_s", "host", "merged_turns", "scale", "estimate"):
        if (value := getattr(resolved.private["sim"], name)) != getattr(SimConfig(), name):
            raise UserError(
                f"{value}, but a simulated fleet does not model it; leave it out",
                place=resolved.document.origin(("sim", name)),
                key=f"sim.{name}",
            )


def check_turn_level(resolved: Resolved) -> None:
    """Raise UserError for an experiment that cannot be simulated turn by turn on a shared GPU pool."""
    experiment, document = resolved.experiment, resolved.document
    if experiment.batches_ahead and not experiment.partial_rollout:
        raise UserError(
            f"{document.origin(('partial_rollout',))}: partial_rollout: without it no trajectory may "
            "mix weights, and in a pool engines wake with the newest; set it, or max_head_offpolicyness: 0"
        )
    if resolved.private["sim"].faults.replica_loss.mean_time_between_losses_s:
        place = ("sim", "faults", "replica_loss")
        raise UserError(
            f"{document.origin(place)}: {'.'.join(place)}: in a pool, a lost replica fails its whole "
            "pipeline; use sim.faults of the fleet"
        )


def pooled_backend(resolved: Resolved, spec: PipelineSpec, gpus_per_node: int) -> SimulatedBackend:
    """Build a pipeline's simulated cluster, placing each replica on the node of its pool GPUs.

    Raises:
        UserError: If the experiment is invalid.
    """
    backend, gpu_ids, tp = build_backend(resolved), spec.rollout.gpu_ids, spec.rollout.tp
    placed = [
        replace(plan, node_id=NodeId(gpu_ids[plan.replica_id * tp] // gpus_per_node))
        for plan in backend.replicas
    ]
    return replace(backend, replicas=placed)


def is_fluid(fleet: ResolvedFleet) -> bool:
    """Return whether rollouts are modelled as a rate, instead of turn by turn."""
    if (mode := fleet.private["sim"].rollouts) != "auto":
        return mode == "fluid"
    jobs = [pipeline.resolved for pipeline in fleet.pipelines.values()]
    return fleet.config.fleet.yield_after_s is None and not any(
        job.experiment.stream_training or job.experiment.start_ahead.enabled or any(_ignored_by_fluid(job))
        for job in jobs
    )


def fluid_warnings(fleet: ResolvedFleet) -> list[str]:
    """Return a warning for each setting that affects real runs but not the rate-based (fluid) rollout model."""
    if not is_fluid(fleet):
        return []
    pipelines: dict[str, list[str]] = {}
    for name, pipeline in fleet.pipelines.items():
        for setting in _ignored_by_fluid(pipeline.resolved):
            pipelines.setdefault(setting, []).append(name)
    return [
        f"pipeline{'s' * (len(names) > 1)} {', '.join(names)}: fluid rollouts ignore {setting}; "
        "set sim.rollouts: turns to simulate it"
        for setting, names in pipelines.items()
    ]


def reject_evaluations(fleet: ResolvedFleet) -> None:
    """Raise UserError if a pipeline evaluates between its steps, which only a standalone run simulates."""
    for name, pipeline in fleet.pipelines.items():
        evaluation = pipeline.resolved.executor.evaluation
        if evaluation.is_on and evaluation.interval_steps:
            raise UserError(
                f"pipeline {name} evaluates between its steps, which a simulated fleet cannot do",
                key="executor.evaluation.interval_steps",
                fix="set it to 0 for the simulation",
            )


def short_run_warnings(fleet: ResolvedFleet, run: FleetRun) -> list[str]:
    """Return a warning for each pipeline that finished early because it ran out of prompts."""
    lines: list[str] = []
    for name, runner in run.pipelines.items():
        num_steps = sum(not isnan(step.trained_s) for step in runner.steps.values())
        total_steps = fleet.pipelines[name].resolved.experiment.total_steps
        if runner.standing is Standing.FINISHED and num_steps < total_steps:
            lines.append(
                f"pipeline {name}: the prompts ran out at step {num_steps} of {total_steps}; give the workload more"
            )
    return lines


def _ignored_by_fluid(resolved: Resolved) -> Iterator[str]:
    """Yield the experiment's settings that the rate-based (fluid) rollout model ignores.

    That model starts whole batches, trains on them in order and syncs all replicas after every step.
    """
    experiment = resolved.experiment
    if experiment.cost.sync.mode == "none":
        yield "cost.sync.mode=none"
    elif experiment.sync_interval != 1:
        yield f"sync_interval={experiment.sync_interval}"
    if experiment.batches_ahead and not experiment.partial_rollout:
        yield "partial_rollout=false"
    if experiment.batches_ahead and experiment.drain_interval:
        yield f"drain_interval={experiment.drain_interval}"
    if episode_slots(experiment.workload) is not None:
        yield "the slots of tools and rewards"
    if (limit := prompt_limit(experiment.workload)) and limit * experiment.n_samples < (
        experiment.total_steps * experiment.batch_size
    ):
        yield f"workload.max_prompts={limit}"
    if experiment.rollout_weight_reload_strategy != "parallel":
        yield f"rollout_weight_reload_strategy={experiment.rollout_weight_reload_strategy}"
    if experiment.batches_ahead != experiment.max_head_offpolicyness:
        yield f"max_batches_ahead={experiment.batches_ahead:g}"
    started = staleness_window(experiment)
    if experiment.max_concurrent_rollouts < started:
        yield f"max_concurrent_rollouts={experiment.max_concurrent_rollouts} (they start {started} at once)"
    for role, chosen in resolved.policies.items():
        if chosen.entry.kind != DEFAULT_KINDS[role]:
            yield f"{section_key(role)}.{kind_key(role)}={chosen.entry.kind}"
        else:
            yield from _overridden_fields(section_key(role), chosen.config, resolved.document)
    if "sim" in resolved.private and resolved.private["sim"].faults != FaultConfig():
        yield "the experiment's own sim.faults"


def _overridden_fields(section: str, config: Any, document: Document) -> Iterator[str]:
    """Yield `section.field=value` for each scheduling policy setting that the user changed from its default.

    Settings that several policies share are skipped.
    """
    default = type(config)()
    for each in fields(config):
        given = getattr(config, each.name)
        is_users = each.name not in SHARED_SETTINGS and not is_chosen(document, f"{section}.{each.name}")
        if is_users and given != getattr(default, each.name):
            yield f"{section}.{each.name}={str(given).lower() if isinstance(given, bool) else given}"
