"""The phase `chunks`: how much slower a rollout is if its turns are cut into chunks, beside the prediction.

One engine serves all sizes, a step for each. The first step warms up, and the second has whole turns.
"""

import argparse
import json
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.accuracy.chunks import rollout_seconds, slowdowns
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.whole_run.comparison import compare, with_sets
from benchmarks.gpu.whole_run.e2e import write_experiment
from benchmarks.gpu.whole_run.job import Job
from libra.config.document import load_document
from libra.config.reading.tree import Document
from libra.record.reader import Run

_SIZES, _SMALL_SIZES = (64, 512, 4096), (8, 16, 32)
_JOB: Final = Job(4, 4, 128, 4608, steps=2 + len(_SIZES), warmup_steps=1)
_SMALL_JOB: Final = Job(2, 2, 32, 48, steps=2 + len(_SMALL_SIZES), warmup_steps=1)
_ARM: Final = "chunks"


def run_chunks(args: argparse.Namespace, small: bool, out: Path, progress: Progress) -> None:
    """Write chunks.json, and the runs below chunks/. Raises UserError."""
    job, sizes = (_SMALL_JOB, _SMALL_SIZES) if small else (_JOB, _SIZES)
    arms = partial(_arms, job, sizes, args.sets)
    compare("chunks", args, job, out, progress, arms, partial(_figures, sizes))


def _arms(
    job: Job, sizes: tuple[int, ...], sets: list[str], folder: Path, model: str, hardware: str, weights: str
) -> dict[str, Document]:
    document = load_document(write_experiment(folder, job, model, hardware, weights))
    router = {"scheduler_type": "benchmarks.accuracy.chunks:Chunks", "sizes": [0, 0, *sizes]}
    return {_ARM: with_sets(document, f"heterogeneous_rollout.scheduling={json.dumps(router)}", *sets)}


def _figures(sizes: tuple[int, ...], runs: dict[str, Path], job: Job) -> dict[str, Any]:
    # The simulation has one step more than the run, which is stopped early.
    seconds = rollout_seconds(Run.open(runs[_ARM]), num_sizes=1)[: job.steps - 1].T
    by_size = dict(zip(sizes, slowdowns(seconds).round(3).tolist(), strict=True))
    return {"whole_rollout_s": round(float(seconds[0, 0]), 3), "slowdowns": by_size}
