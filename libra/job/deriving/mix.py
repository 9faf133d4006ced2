"""Derives the sizes of a job with several data sources, as the largest that any source needs on its own."""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace

from libra.config.executor.block import ExecutorConfig
from libra.config.reading.short_keys import take_back
from libra.core.findings import Finding
from libra.job.choices import CHOSEN, FROM_TABLE
from libra.job.deriving.asynchrony import derive_limits
from libra.job.deriving.context import (
    CONTEXT,
    NEW_TOKENS,
    cut_at_model_limit,
    derive_lengths,
    derive_preset,
    task_findings,
)
from libra.job.deriving.episodes import derive_episodes
from libra.job.deriving.prompt_room import make_room_for_prompts
from libra.job.deriving.table import (
    RecordedSizes,
    chosen_sizes_note,
    derive_sizes,
    derive_tokenizer,
    played_table,
    table_of,
)
from libra.job.spec import Spec
from libra.workloads.mix import SOURCES, MixWorkload, about_source, in_source
from libra.workloads.turn_table import TurnTableWorkload


@contextmanager
def _as_job(spec: Spec, name: str) -> Generator[Spec]:
    """Yield a copy of the job with only the data source `name`, and afterwards copy workload changes back."""
    mix, own = spec.mix, spec.source(name)
    assert mix is not None
    with in_source(name):
        yield own
    source = replace(mix.sources[name], workload=own.experiment.workload)
    spec.experiment.workload = replace(mix, sources=mix.sources | {name: source})
    take_back(spec.document, name, own.document)


def derive_mix(
    spec: Spec, mix: MixWorkload, fits: Callable[[int], bool]
) -> tuple[list[Finding], list[Finding]]:
    """Derive the batch size and length limits of a job with several data sources, and each source's lengths.

    Args:
        fits: Returns whether a context length fits in GPU memory under some placement on the job's cluster.

    Returns:
        Notes on the chosen sizes, and notes on the synthetic presets that simulate real tasks.

    Raises:
        UserError: If a source's data is unreadable, or its group size or settings conflict with the job's.
    """
    _check_mix(spec, mix)
    tables: dict[str, RecordedSizes | None] = {}
    for name in mix.sources:
        with _as_job(spec, name) as own:
            derive_tokenizer(own)
            tables[name] = None if spec.document.is_settled else table_of(own)
            _locate_table(own, spec)
    sizes = _derive_group_size(spec, tables)
    sizes |= _choose_largest(spec, ("batch_size",), lambda own, name: derive_sizes(own, tables[name]))
    derive_limits(spec)
    _choose_largest(spec, (CONTEXT, NEW_TOKENS), lambda own, name: derive_lengths(own, tables[name], fits))
    notes, assumed = [chosen_sizes_note(sizes)] if sizes else [], list[Finding]()
    notes += make_room_for_prompts(spec, fits)
    for name in mix.sources:
        with _as_job(spec, name) as own:
            cut_at_model_limit(own)
            assumed += (about_source(each, name) for each in derive_preset(own))
            notes += (about_source(each, name) for each in task_findings(own))
    return notes, assumed


def derive_mix_episodes(spec: Spec, mix: MixWorkload, executor: ExecutorConfig) -> None:
    """Derive the simulated episode limits, tool concurrency limits and evaluation load of each data source."""
    for name, source in mix.sources.items():
        if source.workload.kind == "environment":
            with _as_job(spec, name) as own:
                derive_episodes(own, executor)


def _check_mix(spec: Spec, mix: MixWorkload) -> None:
    evaluation, ahead = spec.executor.evaluation, getattr(spec.experiment, "start_ahead", None)
    for key in ("data_path", "environment"):
        if getattr(evaluation, key, None):
            raise spec.error(
                f"executor.evaluation.{key}",
                "would apply to every source of the mix; remove it, and give each source a folder with a test file",
            )
    for name, source in mix.sources.items():
        if source.max_in_flight and ahead and ahead.enabled:
            raise spec.error(
                f"{SOURCES}.{name}.max_in_flight",
                "would not hold for the environments that start_ahead prewarms; remove one of the two",
            )


def _locate_table(own: Spec, spec: Spec) -> None:
    """Make a data source's file paths absolute if they are relative to another folder than the job's workload."""
    config, place = played_table(own)
    folder = own.document.folder_of((*place, "path"))
    if config is None or folder == spec.document.folder_of(("workload", "kind")):
        return
    config = replace(config, path=os.path.abspath(folder / config.path))
    if isinstance(config, TurnTableWorkload) and config.trajectories_path:
        config = replace(config, trajectories_path=os.path.abspath(folder / config.trajectories_path))
    own.experiment.workload = replace(own.environment, simulated=config) if own.environment else config


def _derive_group_size(spec: Spec, tables: dict[str, RecordedSizes | None]) -> dict[str, int]:
    sizes = {name: each.usual_group for name, each in tables.items() if each and each.has_groups}
    first = next(iter(sizes), "")
    for name, size in sizes.items():
        if size != sizes[first]:
            raise spec.error(
                f"{SOURCES}.{name}",
                f"has groups of {size}, but {first} has groups of {sizes[first]}, and a job has one n_samples; "
                "give tables with groups of one size",
            )
    return spec.choose({"n_samples": sizes[first]}, FROM_TABLE) if sizes else {}


def _choose_largest(spec: Spec, keys: tuple[str, ...], derive: Callable[[Spec, str], None]) -> dict[str, int]:
    """Set each unset key to the largest value that `derive` chooses for any data source, and return those set."""
    largest: dict[str, int] = {}
    for name in spec.mix.sources if spec.mix else ():
        with _as_job(spec, name) as own:
            derive(own, name)
        for key in (key for key in keys if key in own.chosen):
            largest[key] = max(largest.get(key, 0), own.chosen[key][0])
    return spec.choose(largest, CHOSEN)
