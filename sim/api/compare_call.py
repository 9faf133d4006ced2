"""`sim.compare`, which shows the metrics of several runs side by side."""

from collections.abc import Mapping, Sequence

from libra.core.errors import warn_caller
from libra.results.run import RecordedRun
from sim.api.arguments import GivenRun, baseline_run, named_runs
from sim.api.job_check import warn_if_resumed
from sim.results.comparing import Comparison, comparison_of


def compare(
    first: Mapping[str, GivenRun] | Sequence[GivenRun] | GivenRun,
    *others: GivenRun,
    baseline: str | RecordedRun | None = None,
) -> Comparison:
    """Return the metrics of several runs side by side, with their differences from a baseline in percent.

    The table has a row for each metric, starting with step time and throughput. Printing it shows only the
    first rows, the difference and its cause. A difference from a baseline of 0 is nan. Runs that differ in
    setup, length or data cause a warning. Single runs do not show how certain a difference is, so use `sweep`
    over several seeds for that.

    Args:
        first: A mapping of names to runs, a list of runs, or the first run. A run is a result or its folder.
            Unnamed runs are called a, b, c and so on. A real run counts by its last attempt, with a warning
            if it was resumed.
        others: Further runs.
        baseline: The run to compare the others with, or its name. The default is the first.

    Examples:
        >>> import sim
        >>> on_policy = sim.run("tutorial", set={"total_steps": 2})
        >>> stale = sim.run("tutorial", set={"total_steps": 2, "max_head_offpolicyness": 1})
        >>> table = sim.compare({"on-policy": on_policy, "stale": stale})
        >>> bool(table.loc["step_s", "stale"] < table.loc["step_s", "on-policy"])
        True
    """
    results = named_runs(first, others)
    base = next(iter(results)) if baseline is None else baseline_run(baseline, results)
    for name, result in results.items():
        warn_if_resumed(name, result)
    found = comparison_of({name: result.record for name, result in results.items()}, base)
    for line in found.warnings:
        warn_caller(line)
    return found
