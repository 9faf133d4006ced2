"""Fills in the config of a job that replays a rollout table or a run record.

The batch size, group size and similar settings default to those of the job that produced the data. A log of
plain text also gets the model's tokenizer. Configured sizes that contradict the data cause a warning.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from math import ceil, inf
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config.reading.tree import Document, Origin
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import has_key
from libra.core.errors import UserError, all_of
from libra.core.findings import Finding, with_code
from libra.core.ids import Supply
from libra.job.choices import CHOSEN, FROM_TABLE
from libra.job.deriving.asynchrony import batches_ahead
from libra.job.spec import Spec
from libra.system.tables.streams import open_stream
from libra.workloads.check import overview
from libra.workloads.environment import EnvironmentWorkload, keys_under_simulated
from libra.workloads.formats.detect import OWN_FORMAT, read_trace
from libra.workloads.formats.tokens import ESTIMATED
from libra.workloads.formats.trace import TOKEN_COLUMNS
from libra.workloads.opening import trace_of
from libra.workloads.parquet import RunWorkload
from libra.workloads.preset import preset_of_task
from libra.workloads.recorded import RecordedSource, is_recorded_run, record_folder
from libra.workloads.shaping.groups import group_sizes
from libra.workloads.shaping.limits import chunks_of
from libra.workloads.shaping.tool_times import NO_TOOL_TIMES, missing_tool_times
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import Ints, WorkloadSource
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload, read_options

_TRIAL_TURNS: Final = 2_000
"""The turn budget of a short simulation, which keeps a search within about a minute."""
_MAX_TRIAL_STEPS: Final = 6

_FILE: Final = "tokenizer.json"
_FROM_MODEL_FILES: Final = Origin("the model's files")


@dataclass(frozen=True, slots=True)
class RecordedSizes:
    """The group, batch and length statistics of a rollout table or run record.

    Attributes:
        groups: The number of trajectories in each group, including copies from `workload.repeat`.
        step: The trajectories in a typical train step, or 0 if no steps are recorded.
        longest_tokens: The longest context length.
        longest_turn_tokens: The most output tokens of one turn.
        has_groups: Whether groups are recorded. If not, consecutive trajectories form groups.
        overview: Lines that describe the table to the user.
        no_tool_times: The finding that the table has no tool times, if neither it nor the job gives any.
        num_passes: The number of train steps that the recorded job took on each batch.
    """

    groups: Ints
    step: int
    longest_tokens: int
    longest_turn_tokens: int
    mean_turns: float
    has_groups: bool = True
    overview: tuple[str, ...] = ()
    no_tool_times: Finding | None = None
    num_passes: int = 1

    @property
    def usual_group(self) -> int:
        """The most common group size."""
        return int(np.bincount(self.groups).argmax())

    def num_groups(self, n_samples: int) -> int:
        """Return the number of groups per epoch if each group must have `n_samples` trajectories.

        Larger recorded groups are split, and smaller ones are padded.
        """
        if not self.has_groups:
            return -(-int(self.groups.sum()) // n_samples)
        return int((-(-self.groups // n_samples)).sum())


def played_table(spec: Spec) -> tuple[TurnTableWorkload | RunWorkload | None, tuple[str, ...]]:
    """Return the config of the rollout table or run record that the job replays, or None, and its key path."""
    config, place = spec.experiment.workload, ("workload",)
    if isinstance(config, EnvironmentWorkload):
        config, place = config.simulated, ("workload", "simulated")
    return config if isinstance(config, TurnTableWorkload | RunWorkload) else None, place


def read_table(spec: Spec) -> RecordedSizes | None:
    """Return the statistics of the replayed rollouts, but only if an unset key needs them, as reading is slow.

    A record of requests with fixed arrival times gives None. Raises UserError if the table is unreadable.
    """
    experiment = spec.experiment
    follow = [experiment.n_samples, experiment.heterogeneous_rollout.max_model_len]
    follow += [experiment.batch_size, experiment.total_steps] if spec.train_gpus != 0 else []
    follow += [spec.executor.sampling.max_new_tokens] if spec.environment else []
    return table_of(spec) if None in follow else None


def table_of(spec: Spec) -> RecordedSizes | None:
    """Return the statistics of the rollouts that the job replays, or None. Raises UserError if unreadable."""
    config, place = played_table(spec)
    if config is None:
        return None
    try:
        return _sizes(config, spec.document.folder_of((*place, "path")))
    except UserError as error:
        raise keys_under_simulated(error) if spec.environment else error from None


def _sizes(config: TurnTableWorkload | RunWorkload, folder: Path) -> RecordedSizes | None:
    if isinstance(config, RunWorkload):
        return record_sizes(folder / config.path)
    source = TurnTableSource(config, seed=0, n_samples=1, base_dir=folder)
    # For tables in any other format, the run itself prints the overview.
    lines = overview([source.turn_data()]) if source.format == OWN_FORMAT else []
    return replace(table_sizes(source, config), overview=tuple(lines))


def derive_sizes(spec: Spec, table: RecordedSizes | None) -> None:
    """Default the group size, and a training job's batch size and step count, to those of the replayed rollouts."""
    config, experiment = played_table(spec)[0], spec.experiment
    if table is None or config is None:
        _derive_steps_of_preset(spec)
        return
    if errors := list(missing_for_table(spec, table)):
        raise all_of(errors)
    n_samples = experiment.n_samples or table.usual_group
    spec.choose({"n_samples": n_samples}, FROM_TABLE)
    if spec.train_gpus == 0:
        return
    num_groups = table.num_groups(n_samples) * (config.num_epochs or 1)
    groups = table.step // n_samples or unrecorded_batch(
        table, n_samples, num_groups, ceil(batches_ahead(spec))
    )
    batch_size = experiment.batch_size or groups * n_samples
    total_steps = max(1, min(spec.size("total_steps"), num_groups * n_samples // batch_size))
    spec.choose({"batch_size": batch_size, "total_steps": total_steps}, FROM_TABLE)


def missing_for_table(spec: Spec, table: RecordedSizes) -> Iterator[UserError]:
    """Yield an error for each input that neither the replayed table nor the job gives."""
    experiment, task = spec.experiment, spec.environment
    if not (table.has_groups or experiment.n_samples or spec.train_gpus == 0):
        yield spec.error(
            "n_samples",
            "is required, because the table has no prompt ids; add the line `n_samples: N`, or the column prompt_id",
        )
    if table.no_tool_times and not (task and preset_of_task(task.environment.get("kind"))):
        error = missing_tool_times(table.no_tool_times)
        yield keys_under_simulated(error) if task else error
    if not task and spec.train_gpus != 0:
        yield from missing_time_factor(spec.document, table.num_passes)


def missing_time_factor(document: Document, num_passes: int) -> Iterator[UserError]:
    """Yield an error if a table's job made several passes over each batch, and the job does not say what it does."""
    key = "cost.train.time_factor"
    if num_passes > 1 and not has_key(document, key):
        yield UserError(
            f"is required, because the table's job trained {num_passes} times on each batch",
            key=key,
            fix=f"set it to {num_passes} for that job, or to 1 for a single pass",
        )


def _derive_steps_of_preset(spec: Spec) -> None:
    """Limit the default `total_steps` to what a synthetic workload's `num_prompts` can supply, if that is set."""
    workload = spec.experiment.workload
    if isinstance(workload, PresetWorkload) and workload.num_prompts and spec.train_gpus != 0:
        steps = (
            workload.num_prompts
            * (workload.num_epochs or 1)
            * spec.size("n_samples")
            // spec.size("batch_size")
        )
        spec.choose({"total_steps": max(1, min(spec.size("total_steps"), steps))}, CHOSEN)


def table_notes(spec: Spec, table: RecordedSizes | None) -> list[Finding]:
    """Return notes that describe the replayed rollout table and list the settings derived from it."""
    chosen = {key: value for key, (value, origin) in spec.chosen.items() if origin == FROM_TABLE}
    if table is None or not chosen:
        return []
    notes = [Finding.detail("table_overview", line).about("workload") for line in table.overview]
    notes.append(chosen_sizes_note(chosen))
    if chosen.get("total_steps", inf) < fewest_steps(ceil(batches_ahead(spec))):
        text = (
            "the table has fewer steps than two cycles of the staleness bound, so results show mostly the start of "
            "the job"
        )
        notes.append(Finding.note("few_steps", text, "set total_steps to your job's", key="total_steps"))
    return notes


def chosen_sizes_note(chosen: Mapping[str, Any]) -> Finding:
    """Return a note that lists the settings taken from the replayed rollouts, which are given by dotted key."""
    listed = ", ".join(f"{key}={value}" for key, value in chosen.items())
    return Finding.note("chosen_sizes", f"chose {listed}", "set any that differ in your job")


def unrecorded_batch(sizes: RecordedSizes, n_samples: int, num_groups: int, staleness: int) -> int:
    """Choose the groups per batch for a rollout table that does not record its train steps.

    The result is a power of two, small enough that a short simulation gets past its warm-up steps.
    """
    available = min(num_groups, int(_TRIAL_TURNS / sizes.mean_turns) // n_samples)
    most = max(1, available // fewest_steps(staleness))
    return 1 << (most.bit_length() - 1)


def fewest_steps(staleness: int) -> int:
    """Return the minimum train steps for a simulation to show more than its warm-up.

    This is two cycles of `staleness + 1` steps.
    """
    return 2 * (staleness + 1)


def trial_steps(batch_size: int, staleness: int, mean_turns: float) -> int:
    """Return how many train steps a search or benchmark should simulate of a rollout table.

    The count is small for speed, but large enough to get past the warm-up.
    """
    affordable = int(_TRIAL_TURNS / mean_turns) // batch_size
    return max(fewest_steps(staleness), min(_MAX_TRIAL_STEPS, affordable))


def table_sizes(source: TurnTableSource, config: TurnTableWorkload) -> RecordedSizes:
    """Return the group, batch and length statistics of a rollout table."""
    turns = source.turn_data()
    copies = config.repeat or 1
    groups = source.recorded_sizes() * copies
    return RecordedSizes(
        groups=groups,
        step=min(source.step_size() * copies, int(groups.sum())),
        longest_tokens=int((turns.prompt_tokens + turns.output_tokens).max()),
        longest_turn_tokens=int(turns.output_tokens.max()),
        mean_turns=float(np.diff(turns.first_turn).mean()),
        has_groups=source.has_groups,
        no_tool_times=next(iter(with_code(source.findings, NO_TOOL_TIMES)), None),
        num_passes=source.num_passes,
    )


def record_sizes(path: Path) -> RecordedSizes | None:
    """Return the group, batch and length statistics of a run record.

    Returns None if the path is not a recorded run, or if its requests had their own arrival times. Raises
    UserError if the record is unreadable.
    """
    if not is_recorded_run(path):
        return None
    source = RecordedSource(path)
    source.pace(has_trainer=True)
    if source.supply is Supply.PUSH:
        return None
    chunks = list(chunks_of(source))
    groups = group_sizes(source)
    step = 0
    with suppress(OSError, ValueError, LookupError, TypeError):  # The record of a killed job has no manifest.
        config = json.loads((record_folder(path) / "manifest.json").read_bytes())["config"]
        step = int(config["batch_size"]) if config["train_gpus"] else 0
    return RecordedSizes(
        groups=groups,
        step=min(step, int(groups.sum())),
        longest_tokens=max(int((each.prompt_tokens + each.output_tokens).max()) for each in chunks),
        longest_turn_tokens=max(int(each.output_tokens.max()) for each in chunks),
        mean_turns=sum(len(each.output_tokens) for each in chunks) / int(groups.sum()),
    )


def contradictions(experiment: ExperimentConfig, source: WorkloadSource, folder: Path) -> list[Finding]:
    """Return warnings if the configured batch or group size differs from that of the replayed data.

    Args:
        source: The opened workload.
        folder: The base directory of the workload's path.
    """
    config = experiment.workload
    if isinstance(config, EnvironmentWorkload):
        config = config.simulated
    trace = trace_of(source)
    if not experiment.training or trace.supply is Supply.PUSH:
        return []
    if isinstance(config, TurnTableWorkload) and isinstance(trace, TurnTableSource):
        what, sizes = "table", table_sizes(trace, config)
    elif isinstance(config, RunWorkload):
        what, sizes = "record", record_sizes(folder / config.path)
    else:
        return []
    if sizes is None:
        return []
    found: list[str] = []
    if sizes.step and sizes.step // experiment.n_samples != experiment.batch_size // experiment.n_samples:
        found.append(
            f"batch_size is {experiment.batch_size:,}, but the {what}'s steps have {sizes.step:,} rollouts"
        )
    # If groups are not regrouped, the run emits its own warning.
    if config.regroup and sizes.has_groups and sizes.usual_group != experiment.n_samples:
        found.append(f"n_samples is {experiment.n_samples}, but the {what}'s groups have {sizes.usual_group}")
    return [
        Finding.warning("other_job", f"{line}, so this is another job than the recorded one")
        for line in found
    ]


def derive_tokenizer(spec: Spec) -> None:
    """Use the model's tokenizer for a text log whose token counts would otherwise be estimated."""
    config, place = played_table(spec)
    if (
        spec.document.is_settled
        or not isinstance(config, TurnTableWorkload)
        or config.tokenizer
        or not config.tidy
    ):
        return
    found = next(local_tokenizers(spec), None) if find_spec("tokenizers") else None
    if found is None:
        return
    path = spec.document.folder_of((*place, "path")) / config.path
    try:
        if _has_token_counts(path):
            return
        trace = read_trace(path, "turns", read_options(config, None))
    except UserError:  # The error is reported when the workload is opened.
        return
    if with_code(trace.findings, ESTIMATED):
        config = replace(config, tokenizer=str(found))
        spec.experiment.workload = replace(spec.environment, simulated=config) if spec.environment else config
        spec.document.replace(".".join((*place, "tokenizer")), str(found), _FROM_MODEL_FILES)


def _has_token_counts(path: Path) -> bool:
    """Return whether a CSV file's header has Libra's token count columns, without reading its rows."""
    if not path.is_file() or (stream := open_stream(path)).container != "delimited":
        return False
    return set(TOKEN_COLUMNS) <= set(re.findall(r"\w+", stream.sample.partition("\n")[0]))


def local_tokenizers(spec: Spec) -> Iterator[Path]:
    """Yield the model's tokenizer files from its folder or the hub cache, without downloading."""
    written = spec.document.tree.get("model_arch_config")  # Validation has replaced a mapping's `base`.
    base = spec.document.section(("model_arch_config",)).tree.get("base")
    for path, name in (
        (("executor", "model_path"), spec.executor.model_path),
        (("model_arch_config", "base"), base),
        (("model_arch_config",), written),
    ):
        if not isinstance(name, str) or not name:
            continue
        file = (spec.document.folder_of(path) / name).absolute()
        beside = file.with_name(_FILE) if file.is_file() else file / _FILE
        if beside.is_file():
            yield beside
        yield from _cached_tokenizers(name)


def _cached_tokenizers(name: str) -> list[Path]:
    """Return a model's tokenizer files from the Hugging Face cache.

    Args:
        name: A hub id, or a catalogue name, which is a hub id without its owner.
    """
    constants: Any = import_module("huggingface_hub.constants")
    ending = "--" + name.replace("/", "--")
    models = (each for each in Path(constants.HF_HUB_CACHE).glob("models--*") if each.name.endswith(ending))
    return sorted(file for model in models for file in model.glob(f"snapshots/*/{_FILE}") if file.is_file())
