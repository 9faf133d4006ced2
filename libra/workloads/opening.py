"""Functions that open a workload config as a source of trajectories and list its input files."""

from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Final, assert_never

import numpy as np

from libra.core.errors import Key, UserError
from libra.core.findings import Finding, with_code
from libra.core.ids import Supply
from libra.core.streams import stream
from libra.workloads.environment import EnvironmentWorkload, keys_under_simulated, under_simulated
from libra.workloads.formats.logs import log_files
from libra.workloads.formats.tokens import tokenizer_source
from libra.workloads.mix import MixedSource, MixPart, MixWorkload, in_source, source_seed
from libra.workloads.parquet import RunSource, RunWorkload
from libra.workloads.preset import preset_of_task
from libra.workloads.recorded import RecordedSource, is_recorded_run, record_folder
from libra.workloads.request_trace import RequestTraceSource, RequestTraceWorkload
from libra.workloads.shaping.epochs import Epochs, LimitedSource
from libra.workloads.shaping.groups import (
    RegroupedSource,
    SampledSource,
    chosen_order,
    group_sizes,
    share_notes,
)
from libra.workloads.shaping.limits import (
    EpisodeLimits,
    EpisodeLoss,
    Limits,
    chunks_of,
    episode_loss,
    token_limits,
    truncation_notes,
    turns_within,
)
from libra.workloads.shaping.tool_times import NO_TOOL_TIMES, missing_tool_times
from libra.workloads.synthetic import SUPPLY_FACTOR, PresetWorkload, SyntheticSource
from libra.workloads.table import Chunk, Floats, Ints, TurnData, WorkloadSource
from libra.workloads.turn_columns import facts_beside
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload

WorkloadConfig = (
    PresetWorkload
    | TurnTableWorkload
    | RequestTraceWorkload
    | RunWorkload
    | EnvironmentWorkload
    | MixWorkload
)
"""The union of all workload configs, discriminated by `kind`."""
_SourceWithFindings = (
    TurnTableSource | RequestTraceSource | RecordedSource | RegroupedSource | SampledSource | LimitedSource
)

_MAX_LOST_FRACTION: Final = 0.5
"""If the job's limits cut more of a trace's output tokens than this, the trace probably belongs to another job."""


def open_workload(
    config: WorkloadConfig,
    *,
    seed: int,
    n_samples: int,
    base_dir: Path,
    trained_groups: int | None = None,
    episode: EpisodeLimits | None = None,
    needed_groups: int = 0,
    task_preset: str | None = None,
) -> WorkloadSource:
    """Create the source of trajectories that a workload config describes.

    Args:
        n_samples: The number of trajectories per group.
        base_dir: The base for relative paths.
        trained_groups: The number of groups that the run trains on. If None, traces and earlier runs keep
            their recorded groups.
        episode: The episode limits of the training job being simulated.
        needed_groups: A workload with fewer groups is repeated, unless it sets `num_epochs`.
        task_preset: The workload preset that supplies the tool times if a table has none.

    Raises:
        UserError: If a file cannot be used as a workload.
    """
    most_groups = SUPPLY_FACTOR * (trained_groups or 0)
    match config:
        case PresetWorkload():
            if config.num_epochs is None and config.num_prompts and config.num_prompts < needed_groups:
                config = replace(config, num_epochs=-(-most_groups // config.num_prompts))
            return SyntheticSource(
                config, seed=seed, n_samples=n_samples, trained_groups=trained_groups, episode=episode
            )
        case RequestTraceWorkload():
            return _limited(
                RequestTraceSource(config, base_dir=base_dir), config, episode, Epochs(config.num_epochs)
            )
        case TurnTableWorkload() | RunWorkload():
            trace = _open_trace(config, seed, n_samples, base_dir, trained_groups, task_preset)
            # Filling groups would change the load of a trace with arrival times.
            is_trained = trained_groups and trace.supply is Supply.PULL
            if is_trained and config.regroup:
                trace = _regrouped(trace, n_samples)
            epochs = Epochs(
                count=config.num_epochs or 1,
                needed_groups=needed_groups if is_trained and config.num_epochs is None else 0,
                most_groups=most_groups,
                seed=seed if trace.supply is Supply.PULL and config.order != "file" else None,
            )
            return _limited(trace, config, episode, epochs)
        case EnvironmentWorkload() if config.simulated is not None:
            try:
                source = open_workload(
                    config.simulated,
                    seed=seed,
                    n_samples=n_samples,
                    base_dir=base_dir,
                    trained_groups=trained_groups,
                    episode=config.limits,
                    needed_groups=needed_groups,
                    task_preset=preset_of_task(config.environment.get("kind")),
                )
            except UserError as error:
                raise keys_under_simulated(error) from None
            if isinstance(source, _SourceWithFindings):
                source.findings = [each.with_keys(under_simulated) for each in source.findings]
            return source
        case EnvironmentWorkload():
            raise UserError(
                "environment plays real episodes, whose lengths are not known in advance",
                key="workload.kind",
                fix=(
                    "set ",
                    Key("workload.simulated"),
                    " to a preset or a trace, or run it with `python -m executor run` and name its record "
                    "there with `kind: run` and `path`",
                ),
            )
        case MixWorkload():
            return _open_mix(config, seed, n_samples, base_dir, trained_groups, redraws=bool(needed_groups))
        case _:
            assert_never(config)


def _open_mix(
    mix: MixWorkload, seed: int, n_samples: int, base_dir: Path, trained_groups: int | None, *, redraws: bool
) -> MixedSource:
    parts: dict[str, WorkloadSource] = {}
    for index, (name, fraction) in enumerate(mix.fractions.items()):
        own_groups = trained_groups and ceil(fraction * trained_groups)
        with in_source(name):
            source = open_workload(
                mix.sources[name].workload,
                seed=source_seed(seed, name),
                n_samples=n_samples,
                base_dir=base_dir,
                trained_groups=own_groups,
                needed_groups=SUPPLY_FACTOR * (own_groups or 0) * redraws,  # Shares are held only on average.
            )
            if source.supply is Supply.PUSH:
                raise UserError("has arrival times, but a mix fetches its prompts; remove them")
        parts[name] = MixPart(source, name, index, len(mix.sources), n_samples)
    return MixedSource(mix, parts)


def sources_of(source: WorkloadSource) -> dict[str, WorkloadSource]:
    """Return a workload's data sources by name, with their original ids. A single workload has the name ""."""
    parts = source.parts if isinstance(source, MixedSource) else {"": source}
    return {name: each.source if isinstance(each, MixPart) else each for name, each in parts.items()}


def mix_parts(source: WorkloadSource) -> list[WorkloadSource]:
    """Return a reader with job-wide ids for each data source of a `kind: mix` workload, or [] for other kinds."""
    if isinstance(source, NamingSource):
        return [source.around(each) for each in mix_parts(source.source)]
    return list(source.parts.values()) if isinstance(source, MixedSource) else []


def _open_trace(
    config: TurnTableWorkload | RunWorkload,
    seed: int,
    n_samples: int,
    base_dir: Path,
    trained_groups: int | None,
    task_preset: str | None,
) -> WorkloadSource:
    if isinstance(config, TurnTableWorkload):
        table = TurnTableSource(
            config,
            seed=seed,
            n_samples=n_samples,
            base_dir=base_dir,
            trained_groups=trained_groups,
            task_preset=task_preset,
        )
        if lacking := with_code(table.findings, NO_TOOL_TIMES):
            raise missing_tool_times(lacking[0])
        return table
    path = base_dir / config.path
    run = RecordedSource(path) if is_recorded_run(path) else RunSource(config, base_dir=base_dir)
    steps: dict[int, int] = {}
    if isinstance(run, RecordedSource):
        run.pace(has_trainer=bool(trained_groups))
        steps = run.group_steps() if trained_groups and run.supply is Supply.PULL else {}
        run.findings += (
            share_notes(np.array([*steps.values()]), trained_groups, config.order) if steps else []
        )
    num_groups = len(steps) or (len(group_sizes(run)) if trained_groups else 0)
    if chosen_order(config.order, seed, num_groups, trained_groups) == "sample" and run.supply is Supply.PULL:
        return SampledSource(
            run, stream(seed, "workload.order"), workload_findings(run), steps, trained_groups
        )
    return run


def _regrouped(trace: WorkloadSource, n_samples: int) -> WorkloadSource:
    sizes = trace.group_sizes() if isinstance(trace, TurnTableSource) else group_sizes(trace)
    if (sizes == n_samples).all():
        return trace
    return RegroupedSource(trace, sizes, n_samples, workload_findings(trace))


def trace_of(source: WorkloadSource) -> WorkloadSource:
    """Return the trace reader or generator beneath any wrappers that truncate, regroup or sample it."""
    while isinstance(source, LimitedSource | RegroupedSource | SampledSource):
        source = source.trace
    return source


def _limited(
    trace: WorkloadSource, limits: Limits, episode: EpisodeLimits | None, epochs: Epochs
) -> WorkloadSource:
    loss = episode_loss(_recorded_turns(trace), limits, episode) if episode else None
    ended = [_loss_finding(loss)] if loss else []
    if not token_limits(limits) and not ended and epochs.count == 1 and not epochs.needed_groups:
        return trace
    cut = truncation_notes(_recorded_turns(trace), limits) if token_limits(limits) else []
    return LimitedSource(trace, limits, [*workload_findings(trace), *cut, *ended], episode, epochs)


def _loss_finding(loss: EpisodeLoss) -> Finding:
    found = loss.finding()
    if loss.token_fraction <= _MAX_LOST_FRACTION:
        return found
    return Finding.warning(
        found.code, found.text, f"{found.fix}, or check that the table belongs to this task"
    )


def _recorded_turns(trace: WorkloadSource) -> list[Chunk] | list[TurnData]:
    if isinstance(trace, TurnTableSource | RequestTraceSource):
        return [trace.turn_data()]
    return [chunk for chunk in chunks_of(trace) if chunk.num_trajectories]


def known_turns(source: WorkloadSource) -> tuple[Ints, Floats, str] | None:
    """Return a workload's per-turn output tokens and tool latencies, without consuming the source.

    A trace is read whole, and a synthetic workload is sampled. Sources of other classes are left for the run
    to read.

    Returns:
        The two arrays and a phrase describing the sample ("" for a trace), or None for an empty or
            unsupported source.
    """
    trace = trace_of(source)
    if isinstance(trace, SyntheticSource):
        parts = [copy(trace).chunk(trace.num_chunks - 1)]  # Drift is largest in the last chunk.
        sample = f" in a sample of {parts[0].num_trajectories} trajectories"
    elif isinstance(trace, TurnTableSource | RequestTraceSource | RecordedSource | RunSource):
        parts, sample = _recorded_turns(trace), ""
    else:
        return None
    if not parts:
        return None
    limits, episode = (source.limits, source.episode) if isinstance(source, LimitedSource) else (None, None)
    outputs, latencies = zip(*(turns_within(each, limits, episode) for each in parts), strict=True)
    return np.concatenate(outputs), np.concatenate(latencies), sample


class NamingSource:
    """A workload source wrapper that reports each batch of trajectories (chunk) to callbacks.

    Chunks that the workload does not deliver itself, such as requeued groups, reach only `on_names`.

    Args:
        on_names: Called with the (trajectory id, id in the dataset) pairs.
        on_chunk: Called with the chunk itself.
        on_lengths: Called with the (trajectory id, total output tokens) pairs.
    """

    def __init__(
        self,
        source: WorkloadSource,
        on_names: Callable[[Iterable[tuple[int, str]]], None],
        on_chunk: Callable[[Chunk], None] = lambda chunk: None,
        on_lengths: Callable[[Iterable[tuple[int, int]]], None] = lambda lengths: None,
    ) -> None:
        self.supply = source.supply
        self.source = source
        self._on_names, self._on_chunk, self._on_lengths = on_names, on_chunk, on_lengths

    def next_chunk(self) -> Chunk | None:
        """Return the next batch of trajectories after reporting it to the callbacks, or None at the end."""
        chunk = self.source.next_chunk()
        if chunk is None:
            return None
        self._on_chunk(chunk)
        before = np.append(0, np.cumsum(chunk.output_tokens))[chunk.first_turn]
        self._on_lengths(zip(chunk.trajectory_id.tolist(), np.diff(before).tolist(), strict=True))
        return self.named(chunk)

    def around(self, source: WorkloadSource) -> "NamingSource":
        """Wrap another workload source so that it reports to the same callbacks."""
        return NamingSource(source, self._on_names, self._on_chunk, self._on_lengths)

    def named(self, chunk: Chunk) -> Chunk:
        """Report each trajectory's id and its id in the dataset to the `on_names` callback, and return `chunk`."""
        self._on_names(zip(chunk.trajectory_id.tolist(), chunk.source_id, strict=False))
        return chunk


def workload_findings(source: WorkloadSource) -> list[Finding]:
    """Return what was assumed, filled in or omitted while reading the workload."""
    if isinstance(source, SyntheticSource):
        return source.episode_notes()
    return list(source.findings) if isinstance(source, _SourceWithFindings) else []


def workload_files(config: WorkloadConfig, *, base_dir: Path) -> list[Path]:
    """Return the input files that determine a workload's simulated trajectories.

    The list is empty for a preset, which is part of Libra's code, and for a real environment without a
    `simulated` workload.
    """
    match config:
        case EnvironmentWorkload() if config.simulated is not None:
            return workload_files(config.simulated, base_dir=base_dir)
        case PresetWorkload() | EnvironmentWorkload():
            return []
        case TurnTableWorkload():
            path = base_dir / config.path
            named = config.trajectories_path
            facts = facts_beside(path) if named is None else base_dir / named
            tokenizer = Path(tokenizer_source(config.tokenizer, base_dir) or "")
            return [
                *log_files(path),
                *([facts] if facts else []),
                *([tokenizer] if tokenizer.is_file() else []),
            ]
        case MixWorkload():
            return [
                file
                for each in config.sources.values()
                for file in workload_files(each.workload, base_dir=base_dir)
            ]
        case RequestTraceWorkload():
            return [base_dir / config.path]
        case RunWorkload():
            return sorted(record_folder(base_dir / config.path).glob("**/*.parquet"))
        case _:
            assert_never(config)
