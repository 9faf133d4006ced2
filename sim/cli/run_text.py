"""Prints the result of a single run for the `run` and `report` commands."""

from libra.core.presenting import warning_lines
from libra.record.reader import Run
from libra.results.sources import source_rows
from sim.results.data.conditions import costs_line
from sim.results.explaining.summary import (
    bottleneck_lines,
    conclusion_lines,
    main_metric_lines,
    metric_lines,
    run_warnings,
)
from sim.results.text import columns_of_text


def print_run(record: Run, *, all_metrics: bool, hint: bool) -> None:
    """Print the run's conclusion, its metrics and its bottleneck.

    Args:
        hint: Whether to suggest a fix for the bottleneck, which may take more simulations.
    """
    print(*conclusion_lines(record), "", sep="\n")
    print(*(metric_lines(record) if all_metrics else main_metric_lines(record)), sep="\n", flush=True)
    if sources := source_rows(record):
        print("", *columns_of_text(sources, left=1), sep="\n", flush=True)
    # This comes last, because its simulations may take as long as the run.
    for line in bottleneck_lines(record, hint=hint):
        print("", line, sep="\n", flush=True)


def run_caveats(record: Run) -> list[str]:
    """Return a line that says where the run's timings come from, followed by the run's warnings."""
    return [costs_line([record]), *warning_lines(run_warnings(record))]
