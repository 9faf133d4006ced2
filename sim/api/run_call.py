"""`sim.run`, which simulates one job."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from libra.core.errors import UserError, warn_caller
from libra.core.ids import EndReason
from libra.core.names import explains_keywords
from libra.job.sources.arguments import Experiment, Policy
from libra.record.writer import Level
from sim.api.arguments import check_level, delete_when_unreferenced, output_folder, with_estimate
from sim.api.job_check import given_job, warn_of_run
from sim.api.one_run import simulate_into
from sim.results.progress import is_watched, simulated_time
from sim.results.run import RunResult
from sim.runner.extent import print_estimate
from sim.runner.provenance import provenance
from sim.sweeps.grid import entries_of
from sim.sweeps.isolation import global_random_state

_GLOBAL_RANDOM = (
    "a policy drew from the global random generator, so the same seed will not repeat this run; draw from the rng "
    "that its constructor gets"
)


@explains_keywords
def run(
    experiment: Experiment,
    policy: Policy | None = None,
    *,
    config: Any = None,
    set: Mapping[str, Any] | None = None,
    seed: int | None = None,
    out: str | Path | None = None,
    record: Level = "full",
    admission: Policy | None = None,
    planner: Policy | None = None,
    fresh: bool = False,
    training: Policy | None = None,
    estimate: bool = False,
) -> RunResult:
    """Simulate one job, and return its metrics, tables and plots.

    A run that reaches the time limit `sim.max_sim_s` is returned with a warning.

    Args:
        experiment: The job, as the path of a YAML file, the name of an example, or a mapping.
        policy: A router that replaces the job's own. Give a class, a built-in name, `"file.py:Class"`, or a
            pair of one of these and its settings.
        config: The settings of the router, or of the only policy given, as a mapping or a config instance.
        set: Config overrides by dotted key, like `--set`.
        seed: The random seed. The default is the job's.
        out: The folder for the run record. By default, a temporary folder lasts as long as the result.
        record: `"full"` keeps all events, and `"summary"` only the metrics.
        admission: An admission policy that replaces the job's own.
        planner: A planner that replaces the job's own.
        fresh: Whether to replace a run that is already in `out`.
        training: A training policy that replaces the job's own.
        estimate: Whether to stop as soon as the whole job's duration and throughput can be estimated. The tables
            then have only the simulated steps.

    Raises:
        UserError: If the input is invalid, or if the run stalls or drops every trajectory.
        PolicyError: If a policy fails. The policy's exception is the cause, and `out` has the record so far.

    Examples:
        >>> import sim
        >>> result = sim.run("tutorial", set={"total_steps": 2})
        >>> print(result)
        2 train steps take ...
    """
    check_level(record)
    set = with_estimate(set, estimate)
    job = given_job(experiment, policy, config, set, seed, admission, planner, training)
    job.check_effects()
    random_state = global_random_state()
    with output_folder(out, "run") as (directory, temporary):
        with simulated_time() as on_progress:
            reason, _, problems = simulate_into(
                directory,
                job,
                fresh=fresh,
                level=record,
                provenance=provenance(),
                keep_stalled=temporary is None,
                on_progress=on_progress,
                on_estimate=partial(print_estimate, "estimate=True", "") if is_watched() else None,
            )
        result = RunResult(directory)
    if problems and reason is not EndReason.TIME_LIMIT:
        raise UserError(f"{problems[0]}; what happened is in {directory}")
    if problems:
        warn_caller(problems[0], UserWarning)
    if global_random_state() != random_state and any(each.is_own for each in entries_of([job])):
        warn_caller(_GLOBAL_RANDOM)
    delete_when_unreferenced(temporary, [result.record])
    warn_of_run(result)
    return result
