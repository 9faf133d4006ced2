"""Fills in what a simulation needs and an experiment may leave open."""

from libra.config._sources.env_table import TASKS
from libra.config.document import Document
from libra.config.job._smallest_job import complete_job, name_after_file
from libra.config.planning import preset_for_episodes
from libra.config.resolve import resolve
from libra.config.unchecked import value_at
from libra.workloads.preset import preset_names
from sim.runner.inputs._starting_split import fill_starting_split
from sim.runner.inputs._table_job import complete_from_table


def complete(
    document: Document, *, finds_split: bool, has_history: bool = False, gpus: int = 0
) -> tuple[Document, list[str]]:
    """Complete the document in place. Returns a copy without what only simulations need, and notes.

    finds_split: it need not give a GPU split. has_history: lengths come from a run. Raises UserError.
    """
    name_after_file(document)
    notes = complete_from_table(document) if finds_split else []
    has_lengths = value_at(document, "workload.simulated") or has_history
    if not finds_split or (value_at(document, f"{TASKS}.kind") == "dataset" and not has_lengths):
        notes += complete_job(document)
    given = document.copy()
    if finds_split:
        fill_starting_split(document, gpus)
    if not has_history:
        notes += _preset_for_episodes(document)
    return given, notes


def _preset_for_episodes(document: Document) -> list[str]:
    """Real episodes cannot be simulated; the preset of their name stands in, where the context has room for it."""
    name = value_at(document, f"{TASKS}.kind")
    if name not in preset_names() or (found := preset_for_episodes(resolve(document, {}).experiment)) is None:
        return []
    preset = {key: getattr(found, key) for key in ("kind", "preset", "num_prompts", "max_context_tokens")}
    if value_at(document, "executor.trainer") is None and isinstance(document.tree.get("executor", {}), dict):
        document.replace("executor.trainer", {}, "default")  # so that it remains a real job
    document.replace("workload", preset, f"in place of real episodes of {name}")
    return [f"note: lengths are those of the preset {name}, not of real episodes of this model and data set"]
