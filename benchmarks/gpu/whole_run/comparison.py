"""Runs the arms of one job in the simulator, and then on one device. The prediction is written first."""

import argparse
import asyncio
import dataclasses
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.gpu.progress import Progress
from benchmarks.gpu.train import require_one_gpu
from benchmarks.gpu.whole_run.e2e import device_and_model, new_folder, plan_for_steps, run_steps, write_json
from benchmarks.gpu.whole_run.job import Job
from libra.config.document import apply_sets
from libra.config.reading.tree import Document
from libra.job.resolve import resolve
from sim.backend.config import SimConfig
from sim.runner.simulation import simulate

Arms = Callable[[Path, str, str, str], dict[str, Document]]
"""Writes the experiment into a folder, given the model, the hardware and the weights, and returns each arm."""
Figures = Callable[[dict[str, Path], Job], dict[str, Any]]
"""Reads the results from the record of each arm."""


def with_sets(document: Document, *sets: str) -> Document:
    """Return a copy with these settings."""
    made = document.copy()
    apply_sets(made, list(sets))
    return made


def simulated(arms: dict[str, Document], folder: Path) -> dict[str, Path]:
    """Simulate each arm, and return the folders of the records."""
    runs = {name: folder / f"predicted-{name}" for name in arms}
    for name, document in arms.items():
        simulate(resolve(document.copy(), {"sim": SimConfig}), runs[name])
    return runs


def compare(
    phase: str,
    args: argparse.Namespace,
    job: Job,
    out: Path,
    progress: Progress,
    arms: Arms,
    figures: Figures,
    steps: Mapping[str, int] | None = None,
) -> None:
    """Write PHASE.json, and the runs below PHASE/. Raises UserError.

    Args:
        steps: The steps to run by arm, if they are not the job's.
    """
    require_one_gpu(args, phase)
    folder, file = new_folder(out / phase), out / f"{phase}.json"
    with tempfile.TemporaryDirectory(dir=out, prefix="model-") as weights:
        device, hardware, model = device_and_model(args, Path(weights))
        documents = arms(folder, model, hardware, weights)
        plans = {name: plan_for_steps(each, job.steps) for name, each in documents.items()}
        result: dict[str, Any] = {"model_shape": args.model_shape, "device": device, "sets": args.sets}
        result |= {"job": dataclasses.asdict(job), "predicted": figures(simulated(documents, folder), job)}
        write_json(file, result)
        progress.row(phase, f"predicted: {result['predicted']}")
        runs = {
            name: asyncio.run(
                run_steps(plan, folder / name, steps[name] if steps else job.steps, progress, phase)
            )
            for name, plan in plans.items()
        }
    result["measured"] = figures(runs, job)
    write_json(file, result)
    progress.row(phase, f"measured: {result['measured']}")
