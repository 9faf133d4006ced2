"""The `run` command, which simulates a single job.

It avoids importing the sweep code, because imports take most of a short run's time.
"""

import argparse
import sys
from functools import partial
from pathlib import Path

from libra.core.findings import Finding
from libra.job.resolved import Resolved
from libra.record.host import HostClock
from sim.api.one_run import simulate_into
from sim.cli.loading import load_job, notes_for
from sim.results.progress import simulated_time
from sim.runner.extent import print_estimate
from sim.runner.provenance import provenance
from sim.runner.simulation import cost_sources


def run(args: argparse.Namespace) -> int:
    """Simulate one experiment and print its result, ignoring any `sweep:` block."""
    notes = notes_for(args)
    resolved = load_job(args, notes.add)
    if args.show_config:
        return show_config(resolved)
    if args.allow_mixed:
        notes.add([Finding.note("cost_sources", f"step times by source: {cost_sources(resolved)}")])
    experiment = resolved.experiment
    resolved.check_effects()
    if ignored := experiment.global_resource_planner.ignored:
        notes.add([Finding.note("ignored_settings", ignored)])
    directory = args.out or Path("runs") / f"{resolved.experiment.name}-run"
    clock = HostClock()
    with simulated_time() as on_progress:
        reason, metrics, problems = simulate_into(
            directory,
            resolved,
            fresh=args.fresh,
            level=args.record,
            provenance=provenance(),
            on_progress=on_progress,
            on_estimate=partial(print_estimate, "--estimate", ""),
            on_note=lambda note: notes.add([note]),
        )
    if experiment.global_resource_planner.enabled and args.record == "full":
        notes.add(_declined_plans(directory))
    wall_s = clock.elapsed_s()
    remarks = _print_result(directory, args)
    speed = metrics.get("makespan_s", 0.0) / wall_s if wall_s else 0.0
    print(f"{reason} in {wall_s:.1f} s, {speed:,.0f} x real time; {directory}", file=sys.stderr)
    notes.print()
    print(*remarks, sep="\n", file=sys.stderr)
    for problem in problems:
        print(f"unfinished: {problem}", file=sys.stderr)
    return 1 if problems else 0


def _print_result(directory: Path, args: argparse.Namespace) -> list[str]:
    """Print the run's summary and metrics, and return the lines about its cost model and warnings."""
    # Imported late, so that input errors need not wait for pandas and scipy to load.
    from libra.record.reader import Run
    from sim.cli.run_text import print_run, run_caveats

    record = Run.open(directory)
    print_run(record, all_metrics=args.metrics, hint=not args.no_hint)
    more = [] if args.metrics else [f"all metrics: --metrics, or {directory / 'summary.json'}"]
    return [*more, *run_caveats(record)]


def _declined_plans(directory: Path) -> list[Finding]:
    from libra.record.reader import Run

    reasons = Run.open(directory).plans["declined"].dropna().tolist()
    if not reasons:
        return []
    return [
        Finding.note(
            "declined_plans", f"plans declined: {len(reasons)} (table plans); the last: {reasons[-1]}"
        )
    ]


def show_config(resolved: Resolved) -> int:
    """Print every config value with its source."""
    print(resolved.shown())
    return 0
