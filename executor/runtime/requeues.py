"""The count of Slurm requeues since a run last made progress, which `slurm.max_requeues` limits."""

import json
from contextlib import suppress
from pathlib import Path

from executor.storage.checkpoints import version_reached
from executor.storage.run_folder import CHECKPOINTS, write_json


def requeues_without_progress(root: Path, job_id: str, num_requeues: int) -> int:
    """Return how many consecutive times the Slurm job was requeued without a new checkpoint.

    Call this at the start of each allocation, because a killed allocation cannot record its own progress.
    """
    file = root / "logs" / "requeues.json"
    folders = (root / CHECKPOINTS, *root.glob(f"pipelines/*/{CHECKPOINTS}"))
    saved_steps = sum(map(version_reached, folders))
    with suppress(OSError, ValueError, TypeError, KeyError):
        noted = json.loads(file.read_bytes())
        if noted["job_id"] == job_id and noted["saved_steps"] >= saved_steps:
            return max(0, num_requeues - noted["num_requeues"])
    if not saved_steps:
        return num_requeues
    with suppress(OSError):
        write_json(file, {"job_id": job_id, "saved_steps": saved_steps, "num_requeues": num_requeues})
    return 0
