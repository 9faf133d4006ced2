"""`sim.sweep`, which compares variants of a job over several seeds, and `sim.reopen`, which loads a sweep."""

import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from libra.config.reading.tree import Document
from libra.core.errors import warn_caller, worded_for_python
from libra.core.names import explains_keywords
from libra.core.presenting import say
from libra.job.policies.snapshots import check_can_travel, is_from_main
from libra.job.resolved import Resolved
from libra.job.sources.arguments import (
    Arms,
    BackendName,
    ChosenBackend,
    Experiment,
    Policy,
    chosen_backend,
    given_document,
    put_sweep,
)
from libra.record.writer import Level
from libra.results.arguments import folder_of
from libra.system.slurm.jobs import PendingReasons, wait_while
from libra.usercode.edits import reload_edited
from libra.usercode.snapshot import capture
from sim.api.arguments import (
    BACKENDS,
    baseline_arm,
    check_level,
    delete_when_unreferenced,
    output_folder,
    with_estimate,
)
from sim.api.cost_ranges import add_cost_ranges
from sim.api.job_check import warn_of_sweep
from sim.api.sweeping import every_cell_failed, run_sweep
from sim.results.progress import is_watched
from sim.results.run import is_search_result
from sim.results.sweep import SweepResult
from sim.runner.provenance import provenance
from sim.sweeps.choices import Begun
from sim.sweeps.execute import Backend
from sim.sweeps.grid import Cell, entries_of, expand, sweep_name
from sim.sweeps.identity import Inputs
from sim.sweeps.isolation import with_policies
from sim.sweeps.opening import check_backends, opened_sweep
from sim.sweeps.workers.choice import open_backend
from sim.sweeps.workers.parallelism import local_backend, num_jobs
from sim.sweeps.workers.slurm_array import cancel_arrays, failures_of_arrays, live_elements, report_pending

_WINNER = "winner"


class SweepJob(SweepResult):
    """The results of a sweep, with methods to monitor, wait for or cancel its Slurm job.

    The tables contain the simulations that had finished when the object was created or `wait` last returned.
    """

    @property
    def status(self) -> str:
        """The sweep's state: `queued` or `running` on Slurm, `done`, or `incomplete`.

        A sweep is incomplete if some of its simulations failed or never ran.
        """
        if states := {each.state for each in live_elements(self.directory)}:
            return "queued" if states == {"PENDING"} else "running"
        statuses = SweepResult(self.directory).frame["status"]
        return "incomplete" if statuses.isin(["failed", "missing"]).any() else "done"

    @worded_for_python()
    def wait(self, timeout_s: float | None = None) -> Self:
        """Block until the sweep's Slurm job ends, reload the results and return this object.

        This reports why array tasks are pending, and warns about failed or cancelled simulations. An
        interrupt leaves the job running.

        Args:
            timeout_s: The maximum time to wait, or None for no limit.

        Raises:
            TimeoutError: If the job is still queued or running after `timeout_s`.
            UserError: If no simulation finished, or the job can never start.
        """
        directory, pending = self.directory, PendingReasons()

        def is_active() -> bool:
            report_pending(live := live_elements(directory), pending)
            return bool(live)

        wait_while(is_active, timeout_s, str(directory), f"sim.reopen({str(directory)!r})")
        failed = failures_of_arrays(directory)
        vars(self).clear()  # Discard values cached from the partial results.
        SweepResult.__init__(self, directory)
        if failed and not self.runs({}):
            raise every_cell_failed(failed)
        warn_of_sweep(self, failed)
        return self

    def cancel(self) -> None:
        """Cancel the sweep's Slurm job, keeping the finished simulations.

        Repeat the original `sweep` call to run the rest.
        """
        cancel_arrays(live_elements(self.directory))


def reopen(directory: str | os.PathLike[str]) -> SweepJob:
    """Open an existing sweep, and return the same kind of object as `sweep`.

    Args:
        directory: The sweep's folder.

    Raises:
        UserError: If the folder does not contain a sweep.
    """
    return SweepJob(folder_of("directory", directory).expanduser())


@explains_keywords
def sweep(
    experiment: Experiment,
    policies: Arms | None = None,
    *,
    seeds: int | Iterable[int] | None = None,
    baseline: Policy | None = None,
    metric: str | None = None,
    set: Mapping[str, Any] | None = None,
    out: str | Path | None = None,
    record: Level = "full",
    jobs: int | None = None,
    admissions: Arms | None = None,
    planners: Arms | None = None,
    fresh: bool = False,
    trainings: Arms | None = None,
    backend: BackendName = "local",
    wait: bool = True,
    estimate: bool = False,
) -> SweepJob:
    """Simulate several variants of a job over several seeds, and return their comparison.

    Each simulation of one variant and seed is a *cell*. If `out` already holds a sweep, the result equals
    that of a new folder, and only cells with other inputs, code or seeds are simulated. Failed cells are listed in
    `SweepResult.failed`, and cells that reach `sim.max_sim_s` get the status `time_limit`. Both cause a
    warning.

    Args:
        experiment: The job, as in `run`. The axes of its `sweep` block stay. If it is the result of `search`,
            each axis of policies starts with `winner`, which keeps the winner's policy.
        policies: The routers to compare, as a list or a mapping by name. They form the axis `policy`. A method
            with several roles is one entry, such as `{"mine": {"admission": A, "training": B}}`, with the keys of
            `run`. If it comes first, it is compared with the job as it is, which is named `default`.
        seeds: The number of seeds, or a list of them.
        baseline: The policy to compare the others with. The default is the first one given.
        metric: The metric to compare. `libra list metrics` has the names.
        set: Config overrides by dotted key, like `--set`.
        out: The sweep's folder. On a cluster it must be shared, and is `runs/NAME` by default.
        record: `"full"` keeps all events, and `"summary"` only the metrics.
        jobs: The number of parallel simulations. The default is 100 on Slurm, and one per core on Ray.
            Locally it is one per core, unless the sweep is too short to gain or a policy cannot be pickled.
        admissions: The admission policies to compare, as the axis `admission`.
        planners: The planners to compare, as the axis `planner`. None stands for no planner.
        fresh: Whether to delete the cells in `out` first.
        trainings: The training policies to compare, as the axis `training`.
        backend: `"local"`, `"slurm"`, `"ray"`, or a mapping such as `{"kind": "slurm", "partition": "cpu"}`
            or `{"kind": "ray", "address": "head:6379"}`.
        wait: With False, return as soon as Slurm has queued the job. An interrupt also leaves a Slurm job
            running.
        estimate: Whether each simulation stops as soon as it can estimate the whole job, as in `run`.

    Raises:
        UserError: If the input is invalid, or if every cell fails.

    Examples:
        >>> import sim
        >>> routers = ["least_connections", "cmlfq_cost"]
        >>> result = sim.sweep("reasoning", routers, seeds=2, set={"total_steps": 1})
        >>> print(result)
        reasoning: trained output rate [tokens/s], mean over 2 seeds...
    """
    check_level(record)
    chosen = chosen_backend(backend, BACKENDS, wait=wait)
    jobs = num_jobs(jobs)
    reload_edited(experiment, policies, set, admissions, planners, trainings)
    document = given_document(experiment, with_estimate(set, estimate), None)
    others = {"admissions": admissions, "planners": planners, "trainings": trainings}
    named = baseline_arm(baseline, [policies, *others.values()])
    as_is = _WINNER if is_search_result(experiment) else ""
    put_sweep(document, policies, named, seeds, metric, as_is=as_is, **others)
    if out is None and chosen.kind != "local":
        out = Path("runs") / sweep_name(document)
    begun = Begun() if fresh or out is None else Begun.read(Path(out), document)
    grid = expand(document, begun)
    resolved = [cell.resolve() for cell in grid.cells]
    say(grid.notes)
    where = _sweep_backend(chosen, jobs, document, grid.cells, resolved)
    with (
        output_folder(out, "sweep") as (directory, temporary),
        opened_sweep(directory, grid, document, provenance(), level=record, fresh=fresh) as output,
    ):
        for warning in grid.warnings:
            warn_caller(warning, UserWarning)
        _, failed = run_sweep(output, grid.cells, where, estimate_option="estimate=True" * is_watched())
        if wait and chosen.kind == "slurm":
            SweepJob(directory).wait()
        if wait:
            add_cost_ranges(output, grid, where)
        result = SweepJob(directory)
    if chosen.kind == "slurm":
        return result
    delete_when_unreferenced(temporary, [result, *(cell.record for cell in result.runs({}))])
    warn_of_sweep(result, failed)
    return result


def _sweep_backend(
    chosen: ChosenBackend, jobs: int, document: Document, cells: Sequence[Cell], resolved: Sequence[Resolved]
) -> Backend:
    """Return the backend for a sweep, after checking that it can run the simulations.

    Call this before creating the sweep's folder.
    """
    if chosen.kind == "local":
        if jobs > 1:
            _check_processes(resolved)
        return local_backend(jobs)
    with_policies(cells)
    check_backends(resolved)
    return open_backend(chosen, jobs, document, Inputs.of(resolved), follows=False)


def _check_processes(resolved: Iterable[Resolved]) -> None:
    """Raise UserError if a policy class defined in a notebook cannot be sent to worker processes."""
    if not hasattr(sys.modules["__main__"], "__file__"):
        for entry in entries_of(resolved):
            if is_from_main(entry.kind):
                check_can_travel(capture({entry.kind: entry.policy}), "use jobs=1")
