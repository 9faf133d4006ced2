"""The declaration of Libra's public Python API.

Public names from the `libra` package can also be imported from here, and each is loaded on first use. `python
-m tools.api` generates docs/reference/api.md from `PUBLIC`, and also the stub beside this file, which type
checkers read.
"""

from importlib import import_module
from typing import Any, Final

PUBLIC: Final = {
    "Running simulations": {
        "sim": "run sweep search compare reopen SweepJob SearchResult Comparison "
        "benchmark BenchmarkResult check CheckedJob sweep_staleness StalenessResult",
        "sim.advice.api": "advise",
        "sim.advice.result": "Advice Option",
        "sim.validation.replay": "replay ReplayResult",
        "sim.results.run": "RunResult",
        "sim.results.sweep": "SweepResult",
        "sim.sweeps.execute": "Backend run_cell run_cells",
        "libra.core.errors": "UserError PolicyError ResultWarning",
    },
    "Training": {"executor": "run train reopen TrainedRun"},
    "Reading records": {
        "libra.results.run": "RecordedRun",
        "libra.record.reader": "Run",
        "libra.record.frames": "changes_of_plan",
        "sim.runner.attempts": "trained_trajectories",
    },
    "Writing a policy": {
        "sim": "check_policy",
        "libra.policies.base": "Policy GIVEN",
        "libra.policies.routing.placement": "Placement",
        "libra.policies.admission": "Admission AdmissionConfig",
        "libra.policies.train_loop": "TrainLoop TrainLoopConfig",
        "libra.policies.replanning.splitter": "Split Splitter ChooseSplit",
        "libra.planner.history": "TrajectorySizes",
        "libra.core.ports": "Foresight",
        "libra.core.events": (
            "Event RunStarted PlanReady TrainerResized TrajectoryArrived PromptsFetched SourceExhausted "
            "TrajectoryStarted TurnFinished TurnFailed TrajectoryMigrated ToolReturned TrajectoryFinished "
            "TrainStepFinished WeightsPublished WeightsLoaded ReplicaReady ReplicaDrained ReplicaStopped "
            "TurnPlaced "
            "ReplicaLost MetricsSampled PeerLoadsSampled TimerFired ActionFailed RunEnding GradientsAccumulated "
            "EnvironmentPrepared TrajectoryScored TrajectoriesDropped"
        ),
        "libra.core.actions": (
            "Action CLOSING_EVENTS FetchPrompts StartTrajectory SubmitTurn AbortTurn MigrateTrajectory "
            "DropTrajectory StartTrainStep PublishWeights LoadWeights StartReplica DrainReplica StopReplica "
            "SleepReplica WakeReplica ResizeTrainer SolvePlan DeclinePlan StopRun SetTimer "
            "AccumulateGradients EvictTrajectory PrepareEnvironment SkipGroup RequeueGroup"
        ),
        "libra.core.views": (
            "SampledMetrics SlotUsage ReplicaView TrainerView TrajectoryView GroupView GroupProgress "
            "SourceView ClusterView"
        ),
        "libra.core.ids": (
            "TrajectoryId GroupId PromptId ReplicaId NodeId EventSeq ActionId WeightVersion NO_REPLICA "
            "NO_ACTION Place ReplicaStatus NextStep ToolStatus FailureKind DropReason EndReason Supply"
        ),
    },
    "Writing an environment": {
        "executor.tasks.environments.base": (
            "StepOutcome Message Observation Task TurnRules ParsedCall ToolCall End EnvironmentEpisode "
            "TakesParsedCalls Environment Prepared Closing"
        ),
        "executor.tasks.tools.result": "ToolResult EnvironmentFailed",
    },
    "Workloads": {
        "libra.workloads.synthetic": "PresetWorkload",
        "libra.workloads.turn_table": "TurnTableWorkload",
        "libra.workloads.request_trace": "RequestTraceWorkload",
        "libra.workloads.parquet": "RunWorkload RunSource write_chunks",
        "libra.workloads.table": "Chunk",
        "libra.workloads.check": "check_trace",
    },
    "Planning and costs": {
        "libra.job.planning": "problem_of",
        "libra.planner.search": "solve",
        "libra.planner.placement": "place",
        "libra.planner.transition": "plan_transition TransitionRun",
        "libra.cost.training.step_time": "TrainCost",
        "libra.cost.sourced_defaults": "stamped_values",
    },
    "Fleets": {
        "libra.job.fleet": "load_fleet resolve_fleet",
        "libra.fleet.control": "ControlPlane",
        "libra.fleet.view": "Allocator FleetView FleetPlan",
        "libra.fleet.registration": "Pool RegistrationRefused allocate_pipeline_id check_pipeline_id register",
        "libra.fleet.topology": "GpuShare read_gpu_ids disjoint_split shares_of_variables check_topology",
        "libra.fleet.progress": "StreamKey Progress read_report",
        "libra.fleet.names": (
            "Role Priority cluster_id split_cluster_id pipeline_namespace coordinator_name "
            "pipeline_actor_name rollout_base_port"
        ),
    },
}
"""The public names as space-separated strings, grouped by topic and then by module."""

_MODULE_OF: Final = {
    name: module
    for modules in PUBLIC.values()
    for module, names in modules.items()
    if module.startswith("libra.")
    for name in names.split()
}
__all__ = sorted(_MODULE_OF)  # pyright: ignore[reportUnsupportedDunderAll]


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Cache the object, because policies look up these names on every event.
    globals()[name] = getattr(import_module(_MODULE_OF[name]), name)
    return globals()[name]


def __dir__() -> list[str]:
    return ["PUBLIC", *_MODULE_OF]
