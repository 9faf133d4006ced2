"""Helpers that open an experiment's workload and compute the statistics that the planner needs."""

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Final, cast

import numpy as np

from libra.config.document import apply_overrides
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig, HeterogeneousRolloutConfig
from libra.core.errors import UserError
from libra.core.views import ClusterView
from libra.job.choices import is_chosen
from libra.job.resolved import Resolved
from libra.planner.history import LEAST_KEPT_SHARE, MAX_HISTORY
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import MixWorkload
from libra.workloads.mixer import Mixer
from libra.workloads.opening import WorkloadConfig, open_workload
from libra.workloads.preset import load_preset
from libra.workloads.shaping.groups import computed_share, unequal_share
from libra.workloads.shaping.limits import EpisodeLimits
from libra.workloads.synthetic import SUPPLY_FACTOR, PresetWorkload
from libra.workloads.table import Floats, WorkloadSource

DEFAULT_CONTEXT: Final = cast(int, HeterogeneousRolloutConfig.__dataclass_fields__["max_model_len"].default)
_MIN_TRAINED_FRACTION: Final = 0.05
"""The lower bound on the fraction of tokens trained on. A train step has a fixed cost even if all its groups
are skipped.
"""


def workload_of(
    experiment: ExperimentConfig,
    base_dir: Path,
    config: WorkloadConfig | None = None,
    *,
    redraws: bool = False,
) -> WorkloadSource:
    """Open the experiment's workload, or `config` if given, raising `UserError` if it is invalid.

    Args:
        redraws: Whether to repeat a workload that has too few groups for the job's train steps, as a run must.
    """
    trained_groups = experiment.total_steps * (experiment.batch_size // experiment.n_samples)
    needed_groups = trained_groups * (1 if trains_every_group(experiment) else SUPPLY_FACTOR)
    return open_workload(
        config or experiment.workload,
        seed=experiment.seed,
        n_samples=experiment.n_samples,
        base_dir=base_dir,
        trained_groups=trained_groups if experiment.training else None,
        episode=episode_limits(experiment),
        needed_groups=needed_groups if redraws and experiment.training else 0,
    )


def trains_every_group(experiment: ExperimentConfig) -> bool:
    """Return whether the job's scheduling policies are known to train on every group and never drop one."""
    admission, training = experiment.policies.admission, experiment.policies.training
    kinds = {admission.get("kind"), training.get("kind")} - {None, "kv_aware", *DEFAULT_KINDS.values()}
    return not (kinds or filters_groups(experiment) or training.get("on_stale", "wait") != "wait")


def episode_limits(experiment: ExperimentConfig) -> EpisodeLimits | None:
    """Return the episode limits (`workload.limits`), or None unless the workload's kind is `environment`."""
    workload = experiment.workload
    return workload.limits if isinstance(workload, EnvironmentWorkload) else None


def assumed_preset(resolved: Resolved) -> str | None:
    """Return the synthetic workload preset that Libra chose to simulate the job's task, or None."""
    simulated = getattr(resolved.experiment.workload, "simulated", None)
    is_assumed = is_chosen(resolved.document, "workload.simulated")
    return simulated.preset if is_assumed and isinstance(simulated, PresetWorkload) else None


def preset_context(name: str, context_tokens: int) -> int | None:
    """Return the `max_context_tokens` for simulating the preset `name` in place of real episodes.

    None means that no override is needed: `workload.limits` truncates the episodes, and the preset's own
    context or the default context is long enough.

    Args:
        context_tokens: The job's `max_model_len`.
    """
    usual = max(load_preset(name).max_context_tokens, DEFAULT_CONTEXT)
    return None if context_tokens <= usual else context_tokens


def opened_workload(resolved: Resolved) -> WorkloadSource:
    return workload_of(resolved.experiment, resolved.workload_folder)


def has_single_turns(resolved: Resolved) -> bool:
    """Return whether the workload is single-turn, judging by its first trajectories.

    Return False if the workload cannot be opened without running it.
    """
    try:
        chunk = opened_workload(resolved).next_chunk()
    except UserError:
        return False
    return chunk is not None and chunk.num_turns == chunk.num_trajectories


def start_latencies(source: WorkloadSource) -> Floats:
    """Return the environment startup times, in seconds, of the first `MAX_HISTORY` trajectories.

    The entries correspond one to one to those of `libra.planner.history.sizes_of`.
    """
    found: list[float] = []
    while len(found) < MAX_HISTORY and (chunk := source.next_chunk()) is not None:
        found += chunk.start_latency_s.tolist()
    return np.array(found[:MAX_HISTORY])


def filters_groups(experiment: ExperimentConfig) -> bool:
    """Return whether the experiment enables dynamic sampling."""
    return bool(experiment.policies.training.get("dynamic_sampling"))


def kept_share(resolved: Resolved, source: WorkloadSource | None = None) -> float:
    """Return the fraction of groups that dynamic sampling keeps because their rewards differ.

    Return 1 if dynamic sampling is off, or if only a run can supply the rewards. `source` defaults to the
    experiment's workload.
    """
    experiment = resolved.experiment
    if not filters_groups(experiment):
        return 1.0
    try:
        return max(LEAST_KEPT_SHARE, unequal_share(source or opened_workload(resolved), MAX_HISTORY))
    except UserError:  # Real episodes have no rewards until they run.
        return 1.0


def trained_share(resolved: Resolved, source: WorkloadSource | None = None) -> float:
    """Return the fraction of tokens left to train on if the trainer skips groups with equal rewards.

    Return 1 if the trainer skips none. `source` defaults to the experiment's workload.
    """
    # Under dynamic sampling, no group with equal rewards reaches the trainer.
    if not resolved.experiment.cost.train.skip_equal_rewards or filters_groups(resolved.experiment):
        return 1.0
    return max(_MIN_TRAINED_FRACTION, computed_share(source or opened_workload(resolved), MAX_HISTORY))


def with_mean_skipping(resolved: Resolved, source: WorkloadSource | None = None) -> Resolved:
    """Return the experiment with `skip_equal_rewards` approximated by uniformly shorter train steps.

    Step time is scaled by the fraction of tokens that are not skipped. This is for performance models that do
    not see rewards.
    """
    if (share := trained_share(resolved, source)) == 1:
        return resolved
    experiment, document = resolved.experiment, resolved.document.copy()
    train = replace(experiment.cost.train, skip_equal_rewards=False)
    train = replace(train, time_factor=share * train.time_factor)
    settings = {"cost.train.time_factor": train.time_factor, "cost.train.skip_equal_rewards": False}
    apply_overrides(document, settings, "groups of equal rewards")
    experiment = replace(experiment, cost=replace(experiment.cost, train=train))
    return replace(resolved, experiment=experiment, document=document)


def mixer_of(job: Resolved, view: ClusterView, trained_before: Sequence[int] = ()) -> Mixer | None:
    """Return the `Mixer` that picks each prompt's data source, or None if the job has a single workload."""
    experiment = job.experiment
    if not isinstance(experiment.workload, MixWorkload):
        return None
    stops = experiment.training and not getattr(job.policies["admission"].config, "beyond_last_step", True)
    total_groups = experiment.total_steps * (experiment.batch_size // experiment.n_samples) if stops else inf
    return Mixer(experiment.workload, view, experiment.seed, total_groups, trained_before)
