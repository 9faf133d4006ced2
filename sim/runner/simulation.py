"""Runs one simulation, from a resolved config to a run directory.

`simulate` is the only entry point for sweep workers, the command line and notebooks. `sim.backend.cluster`
builds the simulated backend.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

import numpy as np

from libra.core.errors import PolicyError, UserError
from libra.core.ids import EndReason
from libra.core.invariants import InvariantViolation
from libra.core.step import Step
from libra.job.findings.margins import error_of
from libra.job.findings.planner_limits import bucket_warnings, unmodelled_warnings
from libra.job.planning import with_initial_plan
from libra.job.policies.snapshots import store
from libra.job.resolved import Resolved, hash_tree
from libra.policies.hints import stall_hint
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.reachability import check_reachable
from libra.record.derived.replicas import ReplicaUsage
from libra.record.manifest import HostInfo, RunInfo, package_versions
from libra.record.trajectory_history import GIVEN_FILE, RunHistory
from libra.record.writer import Level, RunWriter
from libra.system import compiled
from libra.workloads.opening import NamingSource, workload_files
from libra.workloads.shaping.shared_prefixes import PREFIXES_FILE
from libra.workloads.table import WorkloadSource
from sim.backend.bounds import Samples, makespan_bounds, most_at_once
from sim.backend.cluster import build_backend
from sim.backend.driver import SimDriver, SimulatedBackend
from sim.backend.engines import SimEngines
from sim.engine.clock import to_seconds
from sim.runner.assembly import both, evidence_of, make_driver, warm_history
from sim.runner.counterfactuals import ChangeLog, judge
from sim.runner.endings import ending_problem
from sim.runner.evaluation.steps import StepSimulator
from sim.runner.extent import Extent
from sim.runner.inputs.checked import Findings, findings_of
from sim.runner.inputs.defaults import input_notes
from sim.runner.locks import only_writer
from sim.runner.plan_warnings import PlanDoubts
from sim.runner.provenance import Provenance
from sim.runner.run_checks import RunCheck


class Watcher(Protocol):
    """An observer that receives a run's driver before it starts, and then every controller step."""

    def begin(self, driver: SimDriver) -> None: ...
    def on_step(self, step: Step) -> None: ...


def simulate(
    resolved: Resolved,
    directory: Path,
    *,
    world: SimulatedBackend | None = None,
    level: Level = "full",
    provenance: Provenance | None = None,
    on_progress: Callable[[float], None] | None = None,
    host: Callable[[], HostInfo] = HostInfo,
    overwrite: bool = False,
    keep_stalled: bool = True,
    on_problem: Callable[[str], None] | None = None,
    on_note: Callable[[str], None] = lambda note: None,
    evidence: Sequence[CompletedTrajectory] | None = None,
    watch: Watcher | None = None,
    max_twins: int = 0,
    num_steps: int = 0,
    workload: WorkloadSource | None = None,
    on_estimate: Callable[[str], None] | None = None,
) -> tuple[EndReason, dict[str, float]]:
    """Simulate an experiment, write its record to `directory`, and return the end reason and metrics.

    Args:
        world: A simulated backend to use instead of the one from `build_backend`.
        keep_stalled: Keep the record of a run that fails, stalls or drops every trajectory. If false, such a
            run raises an error and leaves no record. A run cut off at `sim.max_sim_s` is always kept.
        on_problem: Called with the reason why a kept run is unfinished (`sim.runner.endings`).
        on_note: Called with other messages for the user.
        evidence: Trajectory history for the policies, replacing the experiment's. No history is then written.
        max_twins: The maximum number of counterfactual reruns that measure the gain from plan transitions and
            GPU loans (`sim.runner.counterfactuals`). Incompatible with `world`.
        num_steps: Stop after this many train steps and estimate the job from them, however rough that is.
        workload: Trajectories to play as they come, instead of the job's own.
        on_estimate: Called with the job's estimated duration as soon as that is reliable, if the run goes on.

    Raises:
        BusyError: If another process is writing the directory.
        UserError: For a problem that the user can fix, including a stalled or fully dropped run that is not
            kept.
        PolicyError: If a policy fails.
        InvariantViolation: If a policy breaks an invariant.
    """
    known = provenance or Provenance()
    if max_twins and world is not None:
        raise ValueError("a twin needs a world of its own; leave out world or max_twins")
    if world is None:
        evaluate = StepSimulator(resolved)
        resolved = with_initial_plan(resolved, evaluate)
        world = build_backend(resolved, workload=workload, evaluate=evaluate)
    experiment, limit_s = resolved.experiment, resolved.private["sim"].max_sim_s
    info = _run_info(resolved, known, findings_of(resolved, world.workload))
    notes = [f"workload: {note}" for note in input_notes(resolved, world.workload)]
    extent = Extent(resolved, world, num_steps=num_steps, has_own_workload=workload is None, level=level)
    warm = warm_history(resolved) if evidence is None else evidence
    with (
        only_writer(directory),
        RunWriter(directory, level, training=experiment.training, overwrite=overwrite) as writer,
        evidence_of(resolved, writer.folder if evidence is None else None, on_note, warm) as learnt,
    ):
        check = RunCheck(extent.job, world.workload, keeps_prefixes=level == "full")
        source = NamingSource(
            extent.world.workload, writer.add_source_ids, check.note, writer.add_offered_tokens
        )
        world = replace(extent.world, workload=source)
        _add_inputs(writer, resolved, learnt, level, on_note)
        record = both(check.observing(writer.append), watch.on_step if watch else None)
        log, plans = ChangeLog(), "planning" in resolved.policies
        plan_monitor = PlanDoubts()
        if plans:
            record = both(record, log.on_step)
        if _replans(resolved):
            record = both(record, plan_monitor.on_step)
        record = both(record, extent.on_step if extent.needs_steps or on_estimate else None)
        driver = make_driver(extent.job, world, record, on_progress, learnt)
        extent.begin(driver, on_estimate)
        check_reachable(driver.controller.policies)
        if plans:
            log.begin(resolved, driver)
        if watch is not None:
            watch.begin(driver)
        try:
            reason = driver.run()
        except (PolicyError, InvariantViolation) as error:
            if keep_stalled and not writer.is_empty:
                learnt.close()
                writer.close(info(EndReason.FAILED, [*notes, str(error)]), _host(host, resolved))
                error.args = (f"{error}; what happened is in {directory}",)
            raise
        problem = ending_problem(reason, driver.view, training=experiment.training, max_sim_s=limit_s)
        if reason is EndReason.STALLED:
            problem += stall_hint(
                dict(zip(resolved.policies, driver.controller.policies, strict=False)), driver.view
            )
        problem = check.explained(problem or extent.problem)
        if problem and not keep_stalled and reason is not EndReason.TIME_LIMIT:
            raise UserError(problem)
        if problem and on_problem is not None:
            on_problem(problem)
        learnt.close()
        ended = info(reason, [*notes, *learnt.notes, *extent.notes()])
        ended = replace(ended, warnings=(*ended.warnings, *log.warnings, *plan_monitor.warnings()))
        gains: dict[str, float] = {}
        if log.changes and max_twins and not problem:
            verdict = judge(resolved, driver, log.changes, max_twins, warm, on_progress)
            ended = replace(ended, twins=verdict.entry, warnings=(*ended.warnings, *verdict.warnings))
            gains["plan_gain_realised"] = verdict.gain
        metrics = _close(resolved, writer, driver, check, ended, _host(host, resolved), gains, extent)
    for note in notes:
        on_note(note)
    return reason, metrics


def _replans(resolved: Resolved) -> bool:
    """Return whether the built-in planner chooses GPU layouts during the run."""
    planning = resolved.policies.get("planning")
    is_enabled = resolved.experiment.global_resource_planner.enabled
    return is_enabled and planning is not None and planning.entry.kind == "replan"


def _add_inputs(
    writer: RunWriter, resolved: Resolved, learnt: RunHistory, level: Level, on_note: Callable[[str], None]
) -> None:
    """Store the trajectory history and policy snapshots that a replay needs besides the tables."""
    if learnt.given:
        writer.add_file(GIVEN_FILE, learnt.content())
    if level == "full":
        for note in store((chosen.entry for chosen in resolved.policies.values()), writer.folder):
            on_note(note)


def _host(host: Callable[[], HostInfo], resolved: Resolved) -> HostInfo:
    return replace(host(), workload_folder=_workload_folder(resolved))


def _close(
    resolved: Resolved,
    writer: RunWriter,
    driver: SimDriver,
    check: RunCheck,
    ended: RunInfo,
    host: HostInfo,
    gains: dict[str, float],
    extent: Extent,
) -> dict[str, float]:
    replicas = most_at_once((each.plan, each.present) for each in driver.engines.replicas.values())
    done = replace(driver.done(), samples=_samples(resolved, writer, driver))
    bounds = makespan_bounds(driver.work.work(), replicas, done)
    differences = check.differences(ended.exit_reason, driver.view, [size for size, _ in done.steps])
    if prefixes := check.prefixes.content():
        writer.add_file(PREFIXES_FILE, prefixes)
    return writer.close(
        replace(
            ended, warnings=(*ended.warnings, *differences, *_inactive_policy_warnings(resolved, driver))
        ),
        host,
        _usage(driver.engines),
        {**bounds, **gains, **driver.evaluation_figures()},
        partial(extent.figures, ended.exit_reason),
    )


def _samples(resolved: Resolved, writer: RunWriter, driver: SimDriver) -> Samples:
    """Return the trajectories that the run consumed, with their train steps counted from 0."""
    trajectory_id, train_step, num_stops = writer.consumed()
    batch = np.maximum(train_step - driver.first_version - 1, 0)
    return Samples(trajectory_id, batch, num_stops, resolved.experiment.max_head_offpolicyness)


def _inactive_policy_warnings(resolved: Resolved, driver: SimDriver) -> list[str]:
    """Return a warning for each policy that says in `idle_because` why it never acted."""
    return [
        f"{chosen.entry.kind} never acted, because {reason}"
        for chosen, policy in zip(resolved.policies.values(), driver.controller.policies, strict=False)
        if (reason := getattr(policy, "idle_because", ""))
    ]


def priced_by(resolved: Resolved) -> str:
    """Return a line for the manifest that names the data behind each TP size's rollout cost model."""
    costs = resolved.experiment.rollout_costs()
    return "; ".join(f"tp {tp}: {cost.source}" for tp, cost in sorted(costs.items()))


def cost_methods(resolved: Resolved) -> dict[str, str]:
    """Return the source of each TP size's rollout step times: measured, transferred, table or analytic.

    "transferred" means measured on another GPU type and scaled to this one.
    """
    return {str(tp): cost.method for tp, cost in sorted(resolved.experiment.rollout_costs().items())}


def _run_info(
    resolved: Resolved, known: Provenance, findings: Findings
) -> Callable[[EndReason, Sequence[str]], RunInfo]:
    tree, hashes, packages = resolved.tree(), resolved.policy_hashes(), package_versions()
    experiment = resolved.experiment

    def info(reason: EndReason, notes: Sequence[str]) -> RunInfo:
        return RunInfo(
            world="sim",
            config=tree,
            seed=resolved.experiment.seed,
            exit_reason=reason,
            commit=known.commit,
            dirty=known.dirty,
            policies=hashes,
            packages=packages,
            code_hash=known.code_hash,
            compiled=compiled.in_use,
            notes=tuple(notes),
            warnings=(
                *findings.warnings,
                *bucket_warnings(resolved),
                *(unmodelled_warnings(resolved) if _replans(resolved) else ()),
            ),
            job=findings.marks | _trainer_mark(resolved),
            cell=known.cell,
            calibration_id=known.calibration_id or priced_by(resolved),
            cost_methods={} if known.calibration_id else cost_methods(resolved),
            cost_error=None if known.calibration_id else error_of(experiment),
        )

    return info


def _trainer_mark(resolved: Resolved) -> dict[str, str]:
    """Return a hash of the trainer's layout, which is equal for configs that spell the same layout differently."""
    experiment = resolved.experiment
    return {"trainer": hash_tree(repr(experiment.train_layout()))[:12]} if experiment.training else {}


def _workload_folder(resolved: Resolved) -> str:
    """Return the base directory of the workload's files, for replays, or "" if it has no files."""
    files = workload_files(resolved.experiment.workload, base_dir=resolved.workload_folder)
    return str(resolved.workload_folder.resolve()) if files else ""


def _usage(engines: SimEngines) -> dict[int, ReplicaUsage]:
    usage: dict[int, ReplicaUsage] = {}
    for replica_id, replica in engines.replicas.items():
        counters = [engine.counters for _, _, engine in replica.totals]
        usage[replica_id] = ReplicaUsage(
            busy_s=to_seconds(sum(c.busy_t for c in counters)),
            paused_s=to_seconds(sum(c.paused_t for c in counters)),
            num_steps=sum(c.num_steps for c in counters),
            up_s=sum(gone_s - ready_s for ready_s, gone_s, _ in replica.totals),
            prefill_s=to_seconds(sum(c.prefill_t for c in counters)),
        )
    return usage
