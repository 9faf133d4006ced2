"""The `route-accuracy` command, which scores predictions of a trajectory's remaining length.

Predictions are scored on a trace, or against the Bayes optimum on a preset workload.
"""

import argparse
import json
import math
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.presenting import labelled
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.system.outputs import Output
from libra.system.progress_bar import Bar
from libra.workloads.preset import preset_names
from libra.workloads.synthetic import PresetWorkload
from sim.results.text import columns_of_text
from sim.validation.route_accuracy.cases import Asked, make_preset, read_trace
from sim.validation.route_accuracy.measure import Curve, Table, curve_point, table_of

_NO_SHARE = "-"
_SAMPLES = 16
"""The default number of trajectories per prompt, as published in arXiv 2606.03077."""
_PROMPTS = 64
"""The default prompt count, which runs in minutes with a standard error of 0.5 percentage points."""
_PRESET_ONLY = ("samples", "prompts", "coupling", "failure_lengthens", "seed")


def add_arguments(subparsers: Any) -> None:
    """Register the `route-accuracy` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "route-accuracy",
        description="Measure how often the bucket of the remaining length is predicted correctly, leaving one "
        "trajectory out. A trace compares the predictor with lookup tables, a preset with the Bayes "
        "optimum.",
    )
    add = parser.add_argument
    add("trace", nargs="?", metavar="TRACE|PRESET", help="turn table (CSV), run directory, or preset")
    add("--preset", metavar="NAME", help="a preset (`sim list presets`)")
    add(
        "--edges",
        metavar="A,B",
        help="upper edges of the buckets in tokens (default: terciles of the remaining lengths)",
    )
    add(
        "--payload-limits",
        default="500,5000",
        metavar="A,B",
        help="token limits of small and medium tool outputs (default: 500,5000)",
    )
    add(
        "--prompt-from",
        metavar="REGEX",
        help="trace: regex whose first group extracts the prompt id from a trajectory id",
    )
    add("--samples", type=int, help=f"preset: trajectories per prompt (default: {_SAMPLES})")
    add("--prompts", type=int, help=f"preset: number of prompts (default: {_PROMPTS})")
    add("--coupling", metavar="R,R,...", help="preset: group correlations below 1 (default: the preset's)")
    add(
        "--failure-lengthens",
        metavar="X,X,...",
        help="preset: relative increase in remaining length after a failed call, above -1 (default: the preset's)",
    )
    add("--seed", type=int, help="preset: random seed (default: 0)")
    add("--json", type=Path, metavar="OUT", help="write all metrics as JSON")
    parser.set_defaults(subcommand=route_accuracy)


def route_accuracy(args: argparse.Namespace) -> int:
    """Print the accuracy of remaining-length predictions on a trace or a preset workload."""
    edges = None if args.edges is None else _parse_increasing("--edges", args.edges)
    limits = _parse_increasing("--payload-limits", args.payload_limits, exactly=2)
    preset = args.preset
    if (preset is None) == (args.trace is None):
        raise UserError("give one TRACE, or one preset by --preset NAME")
    if preset is None and args.trace in preset_names() and not Path(args.trace).exists():
        preset = args.trace
    out = args.json and Output(args.json, b'"edges":', [args.trace and Path(args.trace)])
    if preset is not None:
        _reject_options(args, ("prompt_from",), "a preset knows its prompts")
        content = _curve(args, preset, edges, (limits[0], limits[1]))
    else:
        _reject_options(args, _PRESET_ONLY, "it belongs to a preset")
        asked = read_trace(Path(args.trace), args.prompt_from)
        content = _table(args.trace, asked, edges, (limits[0], limits[1]))
    if out:
        out.write(json.dumps({VERSION_KEY: OUTPUT_VERSION, **content}, indent=2, allow_nan=False) + "\n")
        print(f"json: {args.json}", file=sys.stderr)
    return 0


def _table(
    name: str, asked: Asked, edges: tuple[float, ...] | None, limits: tuple[float, float]
) -> dict[str, Any]:
    with _prompt_bar() as bar:
        table: Table = table_of(asked, edges, limits, bar)
    print(
        f"{name}: {len(asked.trajectories):,} trajectories of {len(asked.by_prompt()):,} prompts, "
        f"{table.num_asked:,} tool returns; {_edges_text(table.edges, table.shares)}"
    )
    rows = [["told by", "hit %", "+-", "agree %", "hit when agreed %"]]
    for predictor, each in table.scores.items():
        figures = (each.hit, each.hit_error, each.agree, each.hit_agreed)
        rows.append([predictor, *(_percent(figure) for figure in figures)])
    print(*columns_of_text(rows, left=1, max_cell=40), sep="\n")
    for note in asked.notes:
        print(labelled(Finding.note("no_prompt_ids", note, "--prompt-from can take prompts from names")))
    return {"trace": name, "notes": list(asked.notes), **table.content()}


def _curve(
    args: argparse.Namespace, preset: str, edges: tuple[float, ...] | None, limits: tuple[float, float]
) -> dict[str, Any]:
    samples = _SAMPLES if args.samples is None else args.samples
    prompts = _PROMPTS if args.prompts is None else args.prompts
    seed = args.seed or 0
    if samples < 2:
        raise UserError(f"--samples {samples}: give 2 or more, so that a prompt has others to learn from")
    if prompts < 1:
        raise UserError(f"--prompts {prompts}: give 1 or more")
    if seed < 0:
        raise UserError(f"--seed {seed}: give 0 or more")
    workloads = [
        PresetWorkload(
            preset=preset, num_prompts=prompts, group_correlation=coupling, failure_lengthens=lengthens
        )
        for coupling in ([None] if args.coupling is None else _couplings(args.coupling))
        for lengthens in ([None] if args.failure_lengthens is None else _lengthens(args.failure_lengthens))
    ]
    points: list[Curve] = []
    with _prompt_bar() as bar:
        bar.reset(total=2 * prompts * len(workloads))
        for workload in workloads:
            asked = make_preset(workload, seed=seed, n_samples=samples)
            points.append(curve_point(workload, asked, edges, limits, seed=seed, bar=bar))
    print(f"{preset}: {prompts} prompts of {samples} samples, seed {seed}")
    head = [
        "coupling",
        "lengthens",
        "edges",
        "returns",
        "majority %",
        "prompt id %",
        "id_turn %",
        "ours %",
        "bayes %",
        "expects %",
    ]
    rows = [[*head, "ours - bayes", "+-", "unsure %"]]
    for point in points:
        shown = (point.majority, point.prompt_id, point.id_turn, point.ours, point.bayes, point.bayes_expects)
        edge_text = ",".join(f"{edge:g}" for edge in point.edges)
        last = (point.gap, point.gap_error, point.bayes_unsure)
        rows.append(
            [
                f"{point.coupling:g}",
                f"{point.failure_lengthens:g}",
                edge_text,
                f"{point.num_asked:,}",
                *map(_percent, shown),
                *map(_percent, last),
            ]
        )
    print(*columns_of_text(rows, left=0), sep="\n")
    cut = sum(point.num_cut for point in points)
    if cut:
        text = f"{cut} trajectories were cut at the context cap, which the optimum does not know"
        print(labelled(Finding.note("truncated", text)))
    return {
        "preset": preset,
        "samples": samples,
        "prompts": prompts,
        "seed": seed,
        "points": [point.content() for point in points],
    }


def _prompt_bar() -> Any:
    return Bar(unit="prompt", disable=not sys.stderr.isatty(), leave=False, file=sys.stderr)


def _reject_options(args: argparse.Namespace, names: tuple[str, ...], why: str) -> None:
    for name in names:
        if getattr(args, name) is not None:
            raise UserError(f"--{name.replace('_', '-')}: has no effect here, {why}; leave it out")


def _numbers(option: str, text: str) -> list[float]:
    try:
        numbers = [float(part) for part in text.split(",")]
    except ValueError:
        raise UserError(f"{option} {text}: write numbers with commas between them") from None
    if not all(math.isfinite(number) for number in numbers):
        raise UserError(f"{option} {text}: write finite numbers")
    return numbers


def _parse_increasing(option: str, text: str, exactly: int | None = None) -> tuple[float, ...]:
    numbers = _numbers(option, text)
    if exactly is not None and len(numbers) != exactly:
        raise UserError(f"{option} {text}: write {exactly} numbers")
    if numbers[0] <= 0 or any(later <= earlier for earlier, later in pairwise(numbers)):
        raise UserError(f"{option} {text}: write rising numbers above 0, for example 2000,6000")
    return tuple(numbers)


def _couplings(text: str) -> list[float]:
    numbers = _numbers("--coupling", text)
    if not all(0 <= number < 1 for number in numbers):
        raise UserError(f"--coupling {text}: write numbers from 0 to below 1, for example 0.0,0.3,0.6,0.9")
    return numbers


def _lengthens(text: str) -> list[float]:
    numbers = _numbers("--failure-lengthens", text)
    if not all(number > -1 for number in numbers):
        raise UserError(f"--failure-lengthens {text}: write numbers above -1, for example 0.0,0.5,2.0")
    return numbers


def _edges_text(edges: tuple[float, ...], shares: list[float]) -> str:
    limits = ", ".join(f"{edge:g}" for edge in edges)
    return f"buckets up to {limits} and beyond ({' / '.join(f'{share:.1%}' for share in shares)} of them)"


def _percent(share: float) -> str:
    return f"{100 * share:.1f}" if math.isfinite(share) else _NO_SHARE
