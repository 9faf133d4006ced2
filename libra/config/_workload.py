"""Opens an experiment's workload, and reads its start latencies and trained fractions for the planner."""

from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from libra.config.document import apply_overrides
from libra.config.resolve import Resolved, resolve
from libra.config.schema import ExperimentConfig, HeterogeneousRolloutConfig
from libra.core.errors import UserError
from libra.planner.history import LEAST_KEPT_SHARE, MAX_HISTORY
from libra.workloads._shaping.episodes import EpisodeLimits
from libra.workloads._shaping.equal_rewards import computed_share, unequal_share
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.opening import WorkloadConfig, open_workload
from libra.workloads.preset import load_preset, preset_names
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import Floats, WorkloadSource

DEFAULT_CONTEXT: Final = cast(int, HeterogeneousRolloutConfig.__dataclass_fields__["max_model_len"].default)
_PREBUILT_PRESETS: Final = {"r2e_gym": "terminal_agent_prebuilt"}
"""The presets of tasks whose images are prebuilt, so that their sandboxes start in seconds."""
_LEAST_COMPUTED: Final = 0.05
"""A step whose groups are all skipped still has its fixed time."""


def workload_of(
    experiment: ExperimentConfig, base_dir: Path, config: WorkloadConfig | None = None
) -> WorkloadSource:
    """Return the source of the experiment's workload, or of `config` in its place. Raises UserError."""
    trained_groups = experiment.total_steps * (experiment.batch_size // experiment.n_samples)
    return open_workload(
        config or experiment.workload,
        seed=experiment.seed,
        n_samples=experiment.n_samples,
        base_dir=base_dir,
        trained_groups=trained_groups if experiment.training else None,
        episode=episode_limits(experiment),
    )


def episode_limits(experiment: ExperimentConfig) -> EpisodeLimits | None:
    """Return the limits of the experiment's real episodes, if it has any."""
    workload = experiment.workload
    return workload.limits if isinstance(workload, EnvironmentWorkload) else None


def own_preset(kind: Any) -> str | None:
    """Return the preset that was made for a task of this kind, if there is one."""
    return _PREBUILT_PRESETS.get(kind, kind) if kind in preset_names() else None


def preset_for_episodes(experiment: ExperimentConfig) -> PresetWorkload | None:
    """Return the task's own preset, if no `workload.simulated` is given and its prompts fit."""
    workload, context_tokens = experiment.workload, experiment.heterogeneous_rollout.max_model_len
    if not isinstance(workload, EnvironmentWorkload) or workload.simulated is not None:
        return None
    name = own_preset(workload.environment.get("kind"))
    if name is None or context_tokens <= load_preset(name).first_prompt_tokens.maximum:
        return None
    trained = experiment.total_steps * experiment.batch_size // experiment.n_samples
    # Stale groups are dropped, and a real data set never runs out.
    context = preset_context(name, context_tokens, has_limits=workload.limits is not None)
    return PresetWorkload(preset=name, num_prompts=2 * trained, max_context_tokens=context)


def preset_context(name: str, context_tokens: int, *, has_limits: bool) -> int | None:
    """Return the `max_context_tokens` of a preset that is simulated in place of real episodes.

    Args:
        context_tokens: The job's `max_model_len`.
        has_limits: The job has `workload.limits`, which cut episodes at its context. The preset then needs
            the key only to grow beyond both its own context and the default one.
    """
    usual = max(load_preset(name).max_context_tokens, DEFAULT_CONTEXT)
    return None if has_limits and context_tokens <= usual else context_tokens


def opened_workload(resolved: Resolved) -> WorkloadSource:
    experiment = resolved.experiment
    return workload_of(experiment, resolved.workload_folder, preset_for_episodes(experiment))


def has_single_turns(resolved: Resolved) -> bool:
    """Return whether each of the workload's first trajectories has one turn; false if only a run can tell."""
    try:
        chunk = opened_workload(resolved).next_chunk()
    except UserError:
        return False
    return chunk is not None and chunk.num_turns == chunk.num_trajectories


def start_latencies(source: WorkloadSource) -> Floats:
    """Return the seconds that the environment of each entry of `sizes_of` takes to start."""
    found: list[float] = []
    while len(found) < MAX_HISTORY and (chunk := source.next_chunk()) is not None:
        found += chunk.start_latency_s.tolist()
    return np.array(found[:MAX_HISTORY])


def filters_groups(experiment: ExperimentConfig) -> bool:
    """Return whether the experiment has dynamic sampling."""
    return bool(experiment.policies.training.get("dynamic_sampling"))


def kept_share(resolved: Resolved, source: WorkloadSource | None = None) -> float:
    """Return the share of a workload's groups that dynamic sampling keeps, or 1 if only a run can tell.

    source: by default the experiment's own.
    """
    experiment = resolved.experiment
    if not (filters_groups(experiment) and experiment.global_resource_planner.counts_all_work):
        return 1.0
    try:
        return max(LEAST_KEPT_SHARE, unequal_share(source or opened_workload(resolved), MAX_HISTORY))
    except UserError:  # Real episodes have no rewards before they run.
        return 1.0


def trained_share(resolved: Resolved, source: WorkloadSource | None = None) -> float:
    """Return the share of a workload's tokens that the trainer computes. source: by default the experiment's own."""
    # Under dynamic sampling, no group with equal rewards reaches the trainer.
    if not resolved.experiment.cost.train.skip_equal_rewards or filters_groups(resolved.experiment):
        return 1.0
    return max(_LEAST_COMPUTED, computed_share(source or opened_workload(resolved), MAX_HISTORY))


def with_mean_skipping(resolved: Resolved, source: WorkloadSource | None = None) -> Resolved:
    """Return the experiment for models that know no rewards: skipped groups become a factor on a train step."""
    if (share := trained_share(resolved, source)) == 1:
        return resolved
    document, factor = resolved.document.copy(), share * resolved.experiment.cost.train.time_factor
    settings = {"cost.train.time_factor": factor, "cost.train.skip_equal_rewards": False}
    apply_overrides(document, settings, "groups of equal rewards")
    blocks: dict[str, type[Any]] = {name: type(block) for name, block in resolved.private.items()}
    return resolve(document, blocks)
