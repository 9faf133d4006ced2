"""Summarises a workload by percentiles, and checks a trace before a run uses it.

An unusable trace raises the `UserError` that a run would raise. Gaps that a run would fill are listed in `problems`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.core._averages import mean
from libra.core.errors import UserError
from libra.system.attempts import attempts_of
from libra.system.tables._frames import is_frame, stored_frame
from libra.workloads._shaping.overview import overview
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.logs import log_files
from libra.workloads.formats.tokens import tokenizer_source
from libra.workloads.formats.trace import BLOCK_TOKENS, ReadOptions, TimeUnit
from libra.workloads.parquet import RunSource, RunWorkload
from libra.workloads.preset import NO_TOOL
from libra.workloads.recorded import RecordedSource, is_recorded_run
from libra.workloads.request_trace import RequestTraceSource, RequestTraceWorkload
from libra.workloads.table import TOOL_STATUS_CODES, Chunk, TurnData, WorkloadSource
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload

PERCENTILES = (10, 50, 90, 95, 99)


def describe(chunks: Iterable[Chunk | TurnData]) -> dict[str, Any]:
    """Counts, and for each quantity its mean, maximum and percentiles 10/50/90/95/99.

    Per trajectory: `turns`, `trajectory_output_tokens`, `first_prompt_tokens`, `final_context_tokens` (last
    prompt + output). Per turn: `turn_output_tokens`, `payload_tokens`, `tool_latency_s` (last calls
    included). Rates over calls of a tool: `tool_ok`, `tool_timeout`. `longest_tenth_share`: part of all output
    tokens that the tenth of the trajectories with most output generates. `reward`: mean, nan without rewards.
    `arrival_span_s`: from the first arrival to the last, where they differ.
    Needs the columns of all chunks in memory: 8 bytes a value.
    """
    per_chunk = [_columns(chunk) for chunk in chunks]
    if not per_chunk:
        return {"num_trajectories": 0, "num_turns": 0}
    data = {name: np.concatenate([columns[name] for columns in per_chunk]) for name in per_chunk[0]}
    called, status, reward = data.pop("called"), data.pop("status"), data.pop("reward")
    groups, span_s = data.pop("group_id"), float(np.ptp(data.pop("arrival_s")))
    result: dict[str, Any] = {
        "num_groups": 1 + int(np.count_nonzero(np.diff(np.sort(groups)))),
        "num_trajectories": len(groups),
        "num_turns": len(status),
    }
    result.update({"arrival_span_s": span_s} if span_s > 0 else {})
    result.update({name: _figures(values) for name, values in data.items()})
    calls = max(1, int(called.sum()))
    result["tool_ok"] = float((called & (status == TOOL_STATUS_CODES.index("success"))).sum() / calls)
    result["tool_timeout"] = float((called & (status == TOOL_STATUS_CODES.index("timeout"))).sum() / calls)
    output = np.sort(data["trajectory_output_tokens"])
    tenth = max(1, len(output) // 10)
    result["longest_tenth_share"] = float(output[-tenth:].sum() / max(1, output.sum()))
    known = reward[~np.isnan(reward)]
    result["reward"] = mean(known)
    return result


def _columns(chunk: Chunk | TurnData) -> dict[str, npt.NDArray[Any]]:
    starts, last = chunk.first_turn[:-1], chunk.first_turn[1:] - 1
    no_tool = chunk.tool_names.index(NO_TOOL) if NO_TOOL in chunk.tool_names else -1
    return {
        "group_id": chunk.group_id,
        "arrival_s": chunk.arrival_s,
        "reward": chunk.reward,
        "turns": np.diff(chunk.first_turn),
        "trajectory_output_tokens": np.add.reduceat(chunk.output_tokens, starts),
        "first_prompt_tokens": chunk.prompt_tokens[starts],
        "final_context_tokens": chunk.prompt_tokens[last] + chunk.output_tokens[last],
        "turn_output_tokens": chunk.output_tokens,
        "payload_tokens": chunk.payload_tokens,
        "tool_latency_s": chunk.tool_latency_s,
        "called": chunk.tool != no_tool,
        "status": chunk.tool_status,
    }


def _figures(values: npt.NDArray[Any]) -> dict[str, float]:
    figures = {
        f"p{p}": float(value)
        for p, value in zip(PERCENTILES, np.percentile(values, PERCENTILES), strict=True)
    }
    return {"mean": float(values.mean()), **figures, "max": float(values.max())}


@dataclass(frozen=True)
class TraceSummary:
    """kind: how a configuration names it. figures: see `describe`. problems: gaps filled, one line each.

    overview: what was understood, in a line each for groups, turns and lengths.
    """

    path: Path
    kind: Literal["turns", "requests", "run"]
    num_trajectories: int
    num_turns: int
    figures: dict[str, Any]
    problems: tuple[str, ...]
    format: str = ""
    overview: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    """The `problems` that probably make a simulation wrong."""


class OpenedTrace(NamedTuple):
    """notes: what was assumed, filled in or left out."""

    kind: Literal["turns", "requests", "run"]
    source: WorkloadSource
    notes: list[str]


def check_trace(
    path: Path | Any,
    *,
    columns: Mapping[str, str] | None = None,
    limit: int | None = None,
    tokenizer: str | None = None,
    time_unit: TimeUnit | None = None,
    block_tokens: int = BLOCK_TOKENS,
) -> TraceSummary:
    """Read a trace in any known format, a DataFrame, a folder of logs or the directory of a run, and summarise it.

    The options are those of `workload` in an experiment. Raises `UserError` for a trace that cannot be played.
    """
    for name, value in (("limit", limit), ("block_tokens", block_tokens)):
        if value is not None and value < 1:
            raise UserError(f"must be at least 1, got {value}", key=f"workload.{name}")
    options = ReadOptions(
        dict(columns or {}), limit, tokenizer_source(tokenizer, Path()), time_unit, block_tokens
    )
    path = stored_frame(path) if is_frame(path) else path
    opened, form = _open(Path(path), options)
    source = opened.source
    is_table = isinstance(source, TurnTableSource | RequestTraceSource)
    parts = [source.turn_data()] if is_table else drain(source)
    figures = describe(parts)
    return TraceSummary(
        path=Path(path),
        kind=opened.kind,
        num_trajectories=figures["num_trajectories"],
        num_turns=figures["num_turns"],
        figures=figures,
        problems=tuple(opened.notes),
        format=form,
        overview=tuple(overview(parts)),
        warnings=tuple(source.warnings) if isinstance(source, TurnTableSource) else (),
    )


def open_trace(path: Path) -> OpenedTrace:
    """A trace by its path alone: each trajectory once, in the order of the file. Raises `UserError`."""
    return _open(Path(path), ReadOptions())[0]


def _open(path: Path, options: ReadOptions) -> tuple[OpenedTrace, str]:
    """Return the trace and the name of its format."""
    if path.is_dir():
        if attempts_of(path) or any(path.glob("**/turns.parquet")):
            if options != ReadOptions():
                raise UserError(f"{path}: is a run, which is read whole and as it is; leave out the options")
            return _open_run(path), "Libra"
        if not log_files(path):
            raise UserError(
                f"{path}: a directory without turns.parquet; name a CSV file or another trace, a folder of logs "
                "or a finished run"
            )
    trace = read_trace(path, None, options)
    if trace.kind == "turns":
        table = TurnTableWorkload(path=str(path), repeat=1)
        turns = TurnTableSource(table, seed=0, n_samples=1, base_dir=Path(), trace=trace)
        return OpenedTrace(trace.kind, turns, [*turns.warnings, *turns.notes]), trace.format
    source = RequestTraceSource(RequestTraceWorkload(path=str(path)), base_dir=Path(), trace=trace)
    return OpenedTrace(trace.kind, source, [*trace.warnings, *source.notes]), trace.format


def _open_run(path: Path) -> OpenedTrace:
    if is_recorded_run(path):
        recorded = RecordedSource(path)
        return OpenedTrace("run", recorded, recorded.notes)
    return OpenedTrace("run", RunSource(RunWorkload(path=str(path)), base_dir=Path()), [])


def drain(source: WorkloadSource) -> list[Chunk]:
    """All chunks that are left in a source."""
    chunks: list[Chunk] = []
    while (chunk := source.next_chunk()) is not None:
        chunks.append(chunk)
    return chunks
