"""Describes the conditions of a simulation: its GPUs, model, workload and cost model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final

from libra.core.names import listed
from libra.cost.hardware import find_gpu
from libra.job.findings.margins import describe_error, least_certain
from libra.job.findings.statement import PLACEMENT, job_lines, placement_of
from libra.job.loading.profiles import VERSIONS
from libra.migrations.record import cost_methods_of
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import MixWorkload
from libra.workloads.opening import WorkloadConfig
from libra.workloads.synthetic import PresetWorkload
from sim.results.data.stored_job import job_of, played_workload

if TYPE_CHECKING:  # This loads pandas, which would delay error messages.
    from libra.config.schema import ExperimentConfig
    from libra.record.reader import Run

_METHODS: Final = {
    "measured": "measured (fitted to a real engine)",
    "transferred": "analytic (scaled from a measurement on another GPU or in another precision)",
    "table": "from a table (operator-level estimates, not calibrated)",
    "analytic": "analytic (datasheet and model shape, not calibrated)",
}
_ENGINE_FACTORS: Final = "cost.rollout.step_time_factors"


def setup_line(runs: Sequence[Run]) -> str:
    """Describe the runs' GPUs, model, workload and length in one line, joining alternatives with "or"."""
    described = [setup_parts(run) for run in runs if "hardware_config" in run.config]
    if not described:
        return ""
    gpus, model, workload = (_join_with_or(column) for column in zip(*described, strict=True))
    training = [job for job in map(job_of, runs) if job.train_gpus]
    steps = _join_with_or(str(job.total_steps) for job in training)
    batch = _join_with_or(str(job.batch_size) for job in training)
    length = f"{steps} steps of {batch} trajectories" if training else "rollouts only"
    return f"{gpus}; {model}; workload {workload}; {length}"


def sample_line(runs: Sequence[Run]) -> str:
    """Describe the runs' GPUs, model, workload and seeds in one line."""
    seeds = sorted({seed for run in runs if (seed := run.manifest.get("seed")) is not None})
    named = f"seed{'s' * (len(seeds) > 1)} {listed(map(str, seeds))}" if seeds else ""
    return "; ".join(filter(None, [setup_line(runs), named]))


def job_statement(runs: Sequence[Run]) -> list[str]:
    """Summarize the runs' job settings in a line or two, joining differing values with "or"."""
    return job_lines([(run.config, run.manifest.get("job") or {}) for run in runs])


def chosen_setup_warnings(runs: Sequence[Run]) -> list[str]:
    """Return a warning if the GPU placement undermines a comparison of the runs.

    This happens if Libra chose different placements, or if routers are compared on a single replica.
    """
    placed = [run for run in runs if PLACEMENT in (run.manifest.get("job") or {}).get("chosen", ())]
    fix = "set train_gpus and heterogeneous_rollout.instances"
    placements: dict[tuple[str, ...], set[str]] = {}
    for run in placed:
        placements.setdefault(setup_parts(run), set()).add(placement_of(run.config))
    if any(len(each) > 1 for each in placements.values()):
        return [
            f"the planner gave the arms different placements, which is part of their differences; for one, {fix}"
        ]
    routers = {str(job_of(run).heterogeneous_rollout.scheduling) for run in runs}
    layouts = (job_of(run).heterogeneous_rollout.instances for run in runs)
    if len(routers) > 1 and max(sum(each.count for each in layout) for layout in layouts) == 1:
        subject = "the planner chose" if placed else "the job has"
        return [f"{subject} a single replica, which leaves a router no choice; for several, {fix}"]
    return []


def basis_line(runs: Sequence[Run]) -> str:
    """Describe the runs' GPUs, model, workload and type of cost model in one line."""
    found = {method for run in runs for method in cost_methods(run).values()}
    methods = sorted("tabulated" if method == "table" else method for method in found)
    costs = f"simulated with {' and '.join(methods)} costs" if methods else "simulated"
    return f"{setup}; {costs}" if (setup := setup_line(runs)) else ""


def _join_with_or(values: Iterable[str]) -> str:
    return " or ".join(dict.fromkeys(values))


def setup_parts(run: Run) -> tuple[str, ...]:
    """Return the names of a run's GPUs, model and workload."""
    job = job_of(run)
    gpu, given = job.hardware_config, job.model_arch_config
    name = given if isinstance(given, str) else given.get("name")
    model = PurePath(name.removesuffix("config.json")).name if name else "custom model"
    # A simulation plays a table or a preset in place of the task.
    workload = job.workload if run.manifest.get("world") == "executor" else played_workload(job.workload)
    gpus = f"{job.cluster.num_gpus} x {gpu if isinstance(gpu, str) else find_gpu(gpu).name}"
    return gpus, model, PurePath(_name_of(workload)).name


def _name_of(workload: WorkloadConfig) -> str:
    match workload:
        case PresetWorkload():
            return workload.preset
        case EnvironmentWorkload():
            return str(workload.environment.get("kind", workload.kind))
        case MixWorkload():
            return workload.kind
        case _:
            return workload.path


def cost_methods(run: Run) -> dict[int, str]:
    """Return the source of a run's inference timings, such as "measured" or "analytic", by TP size."""
    return {int(tp): method for tp, method in cost_methods_of(run.manifest).items()}


def costs_line(runs: Sequence[Run]) -> str:
    """Describe the source of the runs' timings (measured or modelled), or return "" if unrecorded."""
    if runs and all(run.manifest.get("world") == "executor" for run in runs):
        return "costs: measured, as this is a real run"
    methods = [pair for run in runs for pair in cost_methods(run).items()]
    if not methods:
        fitted = any(run.manifest.get("calibration_id") for run in runs)
        return "costs: measured (fitted to a recorded run)" if fitted else ""
    jobs = list(map(job_of, runs))
    return _describe(methods, any(job.train_gpus for job in jobs), largest_error(runs), jobs)


def largest_error(runs: Sequence[Run]) -> Mapping[str, Any] | None:
    """Return the largest expected cost model error recorded among the runs.

    Returns None if none of them has one, as with real runs.
    """
    errors = [error for run in runs if (error := run.manifest.get("cost_error"))]
    return least_certain(errors) if errors else None


def describe_costs(
    methods: Iterable[tuple[int, str]], *, error: Mapping[str, Any], experiments: Sequence[ExperimentConfig]
) -> str:
    """Describe the source, expected error and scaling factors of training jobs' cost model in one line.

    Args:
        methods: Pairs of a TP size and the source of its timings, such as "measured".
        error: The expected error, as in a manifest's `cost_error`.
    """
    return _describe(methods, True, error, experiments)


def _profile(named: str | None, implementation: str) -> str:
    """Return a label for a job's `cost.profile`, which defaults to its trainer implementation.

    The label also mentions the trainer if that was set separately and does not match.
    """
    if named is None or (named == "libra") == (implementation == "libra"):
        return f"{named} ({VERSIONS[named]})" if named in VERSIONS else named or implementation
    return f"{named} with the {implementation} trainer"


def _describe(
    methods: Iterable[tuple[int, str]],
    training: bool,
    error: Mapping[str, Any] | None,
    jobs: Sequence[ExperimentConfig],
) -> str:
    scales = {
        _ENGINE_FACTORS: any(job.cost.rollout.step_time_factors for job in jobs),
        "cost.train.time_factor": any(job.cost.train.time_factor != 1 for job in jobs),
    }
    factors = [key for key, is_scaled in scales.items() if is_scaled]
    profiles = [_profile(job.cost.profile, job.trainer.implementation) for job in jobs]
    tp_sizes: dict[str, list[str]] = {}
    for tp, method in sorted(set(methods)):
        tp_sizes.setdefault(_METHODS.get(method, method), []).append(str(tp))
    engines = [
        f"{text} at TP {', '.join(tps)}" if len(tp_sizes) > 1 else text for text, tps in tp_sizes.items()
    ]
    rest = "; training and weight sync are analytic" if training else ""
    if set(profiles) - {"generic"} or (training and profiles):
        rest += f"; the profile is {_join_with_or(profiles)}"
    if factors:
        engines = [
            text.replace(", not calibrated", "") if _ENGINE_FACTORS in factors else text for text in engines
        ]
        rest += f"; times are scaled by {' and '.join(factors)}"
    rest += f"; {describe_error(error, training=training)}" if error else ""
    return f"costs: engine steps are {' and '.join(engines)}{rest}"


def mixed_cost_warnings(runs: Sequence[Run]) -> list[str]:
    """Return a warning if the compared runs' costs were modelled by different methods."""
    if len({frozenset(cost_methods(run).values()) for run in runs}) < 2:
        return []
    return [
        "the arms' costs come from different sources, which is part of their differences; calibrate every "
        "GPU, model and TP size that you compare (python -m sim calibrate)"
    ]
