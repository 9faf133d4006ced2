"""Completes an experiment whose workload is the folder of a record, with the settings of the job that made it."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from libra.core.errors import UserError
from libra.system.attempts import ATTEMPTS, HOST_JOB_FILE

if TYPE_CHECKING:
    from libra.config.document import Document

_ORIGIN: Final = "the recorded job"
_PLACEMENT: Final = ("train_gpus", "heterogeneous_rollout.instances", "colocate")
_ROUTER: Final = "heterogeneous_rollout.scheduling"
_TAKEN: Final = (
    *("name", "hardware_config", "model_arch_config", "cluster.", "trainer.", "cost.profile", "sim."),
    *("n_samples", "batch_size", "max_concurrent_rollouts", "max_head_offpolicyness", *_PLACEMENT),
    *(f"heterogeneous_rollout.{key}" for key in ("max_model_len", "gpu_memory_utilization", "engine.")),
)
"""How the keys begin that a record may set. None of them names code, so opening a record runs none."""
_MOST_STEPS: Final = 6


def is_record(path: Path) -> bool:
    """Return whether the path is a run's record, or a folder of attempts."""
    try:
        return (path / "events.parquet").is_file() or (path / ATTEMPTS).is_dir()
    except OSError:
        return False


def complete_from_record(document: "Document", path: Path, *, fills: bool) -> None:
    """Rebuild the record if its job was killed, and fill in an experiment that places no trainer or replica itself.

    A key that the experiment gives is never changed. One with a cluster of its own gets no placement. fills: false
    for the simulated workload of a real job, which has its own settings. Raises UserError.
    """
    # These load pyarrow, which most documents do not need.
    from libra.record.results._attempts import attempts_of
    from libra.workloads.recorded import num_finished, record_folder

    attempts_of(path)
    folder = record_folder(path)
    is_placed = any(_is_given(document, key) for key in _PLACEMENT[:2])
    if is_placed or not fills or not (folder / HOST_JOB_FILE).is_file():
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
            document.replace(key, value, _ORIGIN)


def _is_given(document: "Document", key: str) -> bool:
    """A malformed section counts as given, and validation reports it."""
    node: Any = document.tree
    for name in key.split("."):
        if not isinstance(node, dict):
            return True
        if name not in node:
            return False
        node = cast(dict[str, Any], node)[name]
    return True
