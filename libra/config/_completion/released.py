"""Fills in configs as earlier releases did, so that their sweeps and searches can be resumed.

A sweep's or search's folder is identified by a hash of the filled-in config, so resuming needs the same keys
and values. `libra.system._moved` also redirects old import paths to most of these functions. No other code
may use them.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from libra.config._completion import model, real_job, table
from libra.config._completion.candidates import candidates, cluster_of, replica_sizes
from libra.config._completion.context import one_turn_context
from libra.config._completion.job import complete as complete_now
from libra.config._completion.recorded_job import fill_from_record
from libra.config._completion.refusal import first_fitting
from libra.config._reading.origin import DEFAULT
from libra.config._reading.short_keys import A_TABLE
from libra.config._workload import DEFAULT_CONTEXT
from libra.config.document import Document
from libra.config.job._origins import FROM_TABLE, PLANNED, fill, given_size, is_chosen
from libra.config.job.priced_model import default_to_hub_model, require_trained_model
from libra.config.unchecked import origin_at, value_at
from libra.workloads.preset import load_preset, preset_names


def name_after_file(document: Document) -> None:
    """Default the experiment's `name` to the name of its config file."""
    if Path(document.source).suffix:
        model.fill_name(document)


def price_trained_model(document: Document) -> None:
    """Default `model_arch_config`, which is used for cost estimates, to the model being trained.

    Raises UserError if the model cannot be read.
    """
    default_to_hub_model(document)
    require_trained_model(document)


def complete_job(document: Document, stored: Mapping[str, Any] | None = None) -> list[str]:
    """Fill in the config if it is a training job that specifies no replicas, and return notes.

    Raises UserError if the config is invalid.
    """
    name_after_file(document)
    if not real_job.is_smallest_job(document):
        return []
    if stored is None:
        fill(document, {real_job.CONTEXT: one_turn_context(document)})
    return complete_now(document, stored=stored, choose_lengths=_fill_earlier_lengths)


def keep_earlier_lengths(document: Document) -> list[str]:
    """Fill in `workload.simulated` with the workload preset that earlier releases would choose.

    Returns notes for the user, including a warning if the current release would choose another preset.
    """
    notes = _fill_earlier_lengths(document) or real_job.fill_episode_lengths(document)
    kept = value_at(document, f"{real_job.SIMULATED}.preset")
    if (
        kept
        and is_chosen(document, real_job.SIMULATED)
        and (name := real_job.task_preset(document) or kept) != kept
    ):
        notes.append(
            f"warning: an earlier release began this folder with the preset {kept}, which stays; to simulate the "
            f"task with {name}, use another folder"
        )
    return notes


def _fill_earlier_lengths(document: Document) -> list[str]:
    """Fill in `workload.simulated` as earlier releases did, and return notes for the user.

    A job that specifies its replicas gets the built-in workload preset named after its task, if there is one.
    Other training jobs get the single-turn preset.
    """
    if (
        value_at(document, "workload.kind") != "environment"
        or value_at(document, real_job.SIMULATED) is not None
    ):
        return []
    name, is_smallest = value_at(document, "workload.environment.kind"), real_job.is_smallest_job(document)
    has_model = value_at(document, "executor.model_path")
    if name in preset_names() and not is_smallest:
        settings = real_job.task_settings(document, name)
    elif is_smallest or (name and has_model and not value_at(document, "executor.playback")):
        name, settings = real_job.ONE_TURN_PRESET, real_job.one_turn_settings(document)
    else:
        return []
    context = given_size(document, real_job.CONTEXT, DEFAULT_CONTEXT)
    if context <= load_preset(name).first_prompt_tokens.maximum:
        return []
    fill(document, {real_job.SIMULATED: {"kind": "preset", **settings, "max_context_tokens": context}})
    return real_job.preset_notes(name)


def complete_from_table(document: Document) -> list[str]:
    """Fill in the batch size, steps and related settings for a search that replays a rollout table.

    The job gets only a few steps, to keep the search fast. This applies only if the workload is given as just
    the table's path. Returns notes for the user, and raises UserError if the table is unreadable.
    """
    if origin_at(document, "workload.kind") != A_TABLE or value_at(document, "workload.kind") != "turns":
        return []
    sizes, notes = table.read_sizes(document)
    assert sizes is not None
    settings = table.table_settings(document, sizes)
    n_samples = settings["n_samples"]
    staleness = settings[real_job.STALENESS] = given_size(document, real_job.STALENESS)
    num_groups = sizes.num_groups(n_samples) * (given_size(document, "workload.num_epochs") or 1)
    if sizes.step and value_at(document, "batch_size") is None:
        # Earlier releases shrank the batch if the table had too few steps, and ignored the copies from
        # `repeat`.
        recorded = sizes.step // (given_size(document, "workload.repeat") or 1) // n_samples
        most = max(1, num_groups // table.fewest_steps(staleness))
        groups = recorded if 0 < recorded <= most else 1 << (most.bit_length() - 1)
        settings["batch_size"] = groups * n_samples
    steps = table.trial_steps(settings["batch_size"], staleness, sizes.mean_turns)
    settings["total_steps"] = max(1, min(steps, num_groups * n_samples // settings["batch_size"]))
    chosen = fill(document, settings, FROM_TABLE)
    real_job.fill_concurrency(document)
    model.fill_name(document)
    return [*notes, *table.chosen_note(chosen)]


def fill_starting_split(document: Document, num_gpus: int = 0) -> None:
    """Fill in the first GPU placement that fits, trying large replicas first, unless one is set.

    Raises UserError if none fits.
    """
    train_gpus = value_at(document, "train_gpus")
    if train_gpus is not None and (not train_gpus or value_at(document, real_job.INSTANCES) is not None):
        return
    cluster = cluster_of(document)
    if num_gpus > cluster.num_gpus:
        document.replace("cluster.num_nodes", -(-num_gpus // cluster.gpus_per_node), "--gpus")
        cluster = cluster_of(document)
    within, across = replica_sizes(cluster)
    placements = candidates(document, cluster, [*reversed(within), *across])
    fill(document, first_fitting(document, placements), PLANNED)


def complete(
    document: Document, *, finds_split: bool, has_history: bool = False, gpus: int = 0
) -> tuple[Document, list[str]]:
    """Fill in the config in place, as earlier releases did.

    Args:
        finds_split: Whether the config is for a search or a plan, which chooses the GPU allocation.
        has_history: Whether trajectory lengths come from a recorded run.

    Returns:
        A copy of the config, and notes for the user. The copy lacks the changes made only for simulating: a
            search's initial GPU placement, and the preset that replaces the real workload.

    Raises:
        UserError: If the config is invalid.
    """
    is_placed = any(value_at(document, key) is not None for key in ("train_gpus", real_job.INSTANCES))
    if origin_at(document, "workload.kind") == A_TABLE and not is_placed:
        fill_from_record(document)
    price_trained_model(document)
    name_after_file(document)
    notes = complete_from_table(document) if finds_split else []
    has_lengths = value_at(document, "workload.simulated") or has_history
    if not finds_split or (value_at(document, "workload.environment.kind") == "dataset" and not has_lengths):
        notes += complete_job(document)
    given = document.copy()
    if finds_split:
        fill_starting_split(document, gpus)
    if not has_history and (assumed := _fill_earlier_lengths(document)):
        # Earlier releases replaced the whole workload with the preset. An empty block marked it as a training
        # job.
        document.replace("workload", value_at(document, "workload.simulated"), "in place of real episodes")
        fill(document, {"executor.trainer": {}}, DEFAULT)
        notes += assumed
    return given, notes
