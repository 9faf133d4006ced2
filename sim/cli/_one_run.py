"""The verb `run`. It loads nothing of sweeps, since imports are most of a short run's time."""

import argparse
import sys
from pathlib import Path

from libra.config.resolve import Resolved
from libra.record.host import HostClock
from sim._calls.one_run import simulate_into
from sim.cli.loading import load_job
from sim.results._progress import simulated_time
from sim.runner.provenance import provenance
from sim.runner.simulation import priced_by


def run(args: argparse.Namespace) -> int:
    """Simulate one experiment. A `sweep:` block is left alone."""
    resolved = load_job(args).resolved
    if args.show_config:
        return show_config(resolved)
    if args.allow_mixed:
        print(f"note: step times by source: {priced_by(resolved)}", file=sys.stderr)
    experiment = resolved.experiment
    if ignored := experiment.global_resource_planner.ignored:
        print(f"note: {ignored}", file=sys.stderr)
    directory = args.out or Path("runs") / f"{resolved.experiment.name}-run"
    clock = HostClock()
    with simulated_time() as on_progress:
        reason, figures, problems = simulate_into(
            directory,
            resolved,
            fresh=args.fresh,
            level=args.record,
            provenance=provenance(),
            on_progress=on_progress,
            on_note=lambda note: print(f"note: {note}", file=sys.stderr),
        )
    if experiment.global_resource_planner.enabled and args.record == "full":
        _note_declined_plans(directory)
    wall_s = clock.elapsed_s()
    remarks = _print_result(directory, args)
    speed = figures.get("makespan_s", 0.0) / wall_s if wall_s else 0.0
    print(f"{reason} in {wall_s:.1f} s, {speed:,.0f} x real time; {directory}", file=sys.stderr)
    print(*remarks, sep="\n", file=sys.stderr)
    for problem in problems:
        print(f"unfinished: {problem}", file=sys.stderr)
    return 1 if problems else 0


def _print_result(directory: Path, args: argparse.Namespace) -> list[str]:
    """Print the run's conclusion and metrics, and return the lines on its costs and warnings."""
    from libra.record.reader import Run  # loads pandas, which a refusal need not wait for
    from sim.results._data.conditions import costs_line
    from sim.results._explaining.summary import (  # loads scipy
        conclusion_lines,
        main_metric_lines,
        metric_lines,
        run_warnings,
    )

    record = Run.open(directory)
    print(*conclusion_lines(record, hint=not getattr(args, "no_hint", False)), "", sep="\n")
    shown = metric_lines(record) if getattr(args, "metrics", False) else main_metric_lines(record)
    print(*shown, sep="\n", flush=True)
    more = (
        []
        if getattr(args, "metrics", False)
        else [f"all metrics: --metrics, or {directory / 'summary.json'}"]
    )
    return [*more, costs_line([record]), *(f"warning: {line}" for line in run_warnings(record))]


def _note_declined_plans(directory: Path) -> None:
    from libra.record.reader import Run

    reasons = Run.open(directory).plans["declined"].dropna().tolist()
    if reasons:
        print(f"note: plans declined: {len(reasons)} (table plans); the last: {reasons[-1]}", file=sys.stderr)


def show_config(resolved: Resolved) -> int:
    """Print every value and where it came from."""
    print(resolved.shown())
    return 0
