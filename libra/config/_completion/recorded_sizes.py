"""The sizes of the job that made a table of rollouts or a record, and where an experiment contradicts them."""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.ids import Supply
from libra.workloads._shaping.groups import group_sizes
from libra.workloads._shaping.limits import chunks_of
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.opening import trace_of
from libra.workloads.parquet import RunWorkload
from libra.workloads.recorded import RecordedSource, is_recorded_run, record_folder
from libra.workloads.table import Ints, WorkloadSource
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload


@dataclass(frozen=True, slots=True)
class RecordedSizes:
    """groups: the trajectories of each group, with the copies that `workload.repeat` asks for.

    step: those of the usual train step, or 0 if no steps are recorded. longest_tokens: the longest context.
    has_groups: otherwise consecutive trajectories form them.
    """

    groups: Ints
    step: int
    longest_tokens: int
    mean_turns: float
    has_groups: bool = True

    @property
    def usual_group(self) -> int:
        """The size that most groups have."""
        return int(np.bincount(self.groups).argmax())

    def num_groups(self, n_samples: int) -> int:
        """Return how many groups of this size one epoch has, once the recorded ones are split and filled."""
        if not self.has_groups:
            return -(-int(self.groups.sum()) // n_samples)
        return int((-(-self.groups // n_samples)).sum())


def table_sizes(source: TurnTableSource, config: TurnTableWorkload) -> RecordedSizes:
    """Return the sizes of a table."""
    turns = source.turn_data()
    copies = config.repeat or 1
    groups = source.recorded_sizes() * copies
    return RecordedSizes(
        groups=groups,
        step=min(source.step_size() * copies, int(groups.sum())),
        longest_tokens=int((turns.prompt_tokens + turns.output_tokens).max()),
        mean_turns=float(np.diff(turns.first_turn).mean()),
        has_groups=source.has_groups,
    )


def record_sizes(path: Path) -> RecordedSizes | None:
    """Return the sizes of a run's record, or None if requests arrived at their own times. Raises UserError."""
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
        mean_turns=sum(len(each.output_tokens) for each in chunks) / int(groups.sum()),
    )


def contradictions(experiment: ExperimentConfig, source: WorkloadSource, folder: Path) -> list[str]:
    """Return a warning for each size of the job that its table or record contradicts.

    source: the opened workload. folder: what its path is relative to.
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
    # Groups that are kept as they are get a warning of their own, from the run.
    if config.regroup and sizes.has_groups and sizes.usual_group != experiment.n_samples:
        found.append(f"n_samples is {experiment.n_samples}, but the {what}'s groups have {sizes.usual_group}")
    return [f"{line}, so this is another job than the recorded one" for line in found]
