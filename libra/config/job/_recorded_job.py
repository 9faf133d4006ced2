"""Completes an experiment whose workload is the folder of a record, with the settings of the job that made it."""

import json
from pathlib import Path
from typing import Any, Final, cast

from libra.config.document import Document
from libra.config.job._origins import FROM_RECORD
from libra.config.job._short_keys import is_record as is_record  # released under this module
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.system.attempts import HOST_JOB_FILE

_PLACEMENT: Final = ("train_gpus", "heterogeneous_rollout.instances", "colocate")
_ROUTER: Final = "heterogeneous_rollout.scheduling"
_TAKEN: Final = (
    *("name", "hardware_config", "model_arch_config", "cluster.", "trainer.", "cost.profile", "sim."),
    *("n_samples", "batch_size", "max_concurrent_rollouts", "max_head_offpolicyness", *_PLACEMENT),
    *(f"heterogeneous_rollout.{key}" for key in ("max_model_len", "gpu_memory_utilization", "engine.")),
)
"""How the keys begin that a record may set. None of them names code, so opening a record runs none."""
_MOST_STEPS: Final = 6


def fill_from_record(document: Document) -> None:
    """Apply `complete_from_record` if the workload is a record. Raises UserError."""
    for key in ("workload", "workload.simulated"):
        name = value_at(document, f"{key}.path")
        if value_at(document, f"{key}.kind") != "run" or not isinstance(name, str):
            continue
        path = document.folder_of((*key.split("."), "path")) / name
        if is_record(path):
            complete_from_record(document, path, fills=key == "workload")


def complete_from_record(document: Document, path: Path, *, fills: bool) -> None:
    """Rebuild the record if its job was killed, and fill in the experiment with the settings of that job.

    A key that the experiment gives is never changed. One with a cluster of its own gets no placement, and one that
    names both its model and its replicas is a job of its own. fills: false for the simulated workload of a real
    job, which has its own settings. Raises UserError.
    """
    # These load pyarrow, which most documents do not need.
    from libra.record.results._attempts import attempts_of
    from libra.workloads.recorded import num_finished, record_folder

    attempts_of(path)
    folder = record_folder(path)
    is_own_job = all(
        _is_given(document, key) for key in ("model_arch_config", "heterogeneous_rollout.instances")
    )
    if is_own_job or not fills or not (folder / HOST_JOB_FILE).is_file():
        return
    try:
        stored = json.loads((folder / HOST_JOB_FILE).read_bytes())
        settings = {key: value for key, value in stored.items() if key.startswith(_TAKEN)}
        batch_size = document.tree.get("batch_size")
        batch_size = batch_size if type(batch_size) is int and batch_size > 0 else settings["batch_size"]
        settings["total_steps"] = max(1, min(_MOST_STEPS, num_finished(folder) // batch_size))
    except (OSError, ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        problem = f"cannot be read ({type(error).__name__})"
        raise UserError(
            problem, place=folder / HOST_JOB_FILE, fix="give a record as it was written"
        ) from None
    settings |= {"max_concurrent_rollouts": batch_size, _ROUTER: {"scheduler_type": "verl"}}
    left_out = _PLACEMENT if _is_given(document, "cluster") else ()
    for key, value in settings.items():
        if key not in left_out and not _is_given(document, key):
            document.replace(key, value, FROM_RECORD)


def _is_given(document: Document, key: str) -> bool:
    """A malformed section counts as given, and validation reports it."""
    node: Any = document.tree
    for name in key.split("."):
        if not isinstance(node, dict):
            return True
        if name not in node:
            return False
        node = cast(dict[str, Any], node)[name]
    return True
