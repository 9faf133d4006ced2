"""The phase `policy`: `over_provision` against the default admission, colocated, on long-tailed lengths.

Both arms are on-policy. The policy starts a quarter more groups than a step needs, and drops those that are not
complete when the step has enough. It so trains on shorter answers, and the ratio counts only trained output tokens.
`python -m benchmarks.gpu.whole_run.policy` prints the prediction for Qwen3-4B on an H200, and needs no GPU.
"""

import argparse
import dataclasses
import json
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.gpu.progress import Progress
from benchmarks.gpu.shapes import shape_of, write_model
from benchmarks.gpu.whole_run.comparison import compare, simulated, with_sets
from benchmarks.gpu.whole_run.e2e import step_times, write_experiment
from benchmarks.gpu.whole_run.job import Job
from libra.config.document import load_document
from libra.config.reading.tree import Document
from libra.record.reader import Run

_JOB: Final = Job(16, 4, 128, 4096, steps=5, warmup_steps=1, mean_output_tokens=450)
_SMALL_JOB: Final = Job(4, 2, 32, 64, steps=3, warmup_steps=1, mean_output_tokens=12)
_POLICY: Final = "policies.admission={kind: over_provision, over_provision_factor: 1.25, surplus: drop}"


def run_policy(args: argparse.Namespace, small: bool, out: Path, progress: Progress) -> None:
    """Write policy.json, and the runs below policy/. Raises UserError."""
    job = _SMALL_JOB if small else _JOB
    compare("policy", args, job, out, progress, partial(_arms, job, args.sets), _figures)


def _arms(
    job: Job, sets: list[str], folder: Path, model: str, hardware: str, weights: str
) -> dict[str, Document]:
    with_spare_prompts = dataclasses.replace(job, steps=2 * job.steps)
    document = load_document(write_experiment(folder, with_spare_prompts, model, hardware, weights))
    limits = ("engine.max_num_seqs", "scheduling.max_queue_length")
    keys = ("max_concurrent_rollouts", *(f"heterogeneous_rollout.{each}" for each in limits))
    baseline = with_sets(document, *(f"{key}={2 * job.batch_size}" for key in keys), *sets)
    return {"baseline": baseline, "over_provision": with_sets(baseline, _POLICY)}


def _figures(runs: dict[str, Path], job: Job) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, path in runs.items():
        times = step_times(Run.open(path), job)
        prompts_per_s = job.batch_size * job.prompt_tokens / times["step_s"]
        found[name] = {key: round(times[key], 3) for key in ("step_s", "rollout_s", "train_s")}
        found[name]["output_tokens_per_s"] = round(times["trained_tokens_per_s"] - prompts_per_s, 1)
    before, after = (found[name]["output_tokens_per_s"] for name in runs)
    return found | {"ratio": round(after / before, 3)}


def prediction(sets: Sequence[str] = ()) -> dict[str, Any]:
    """Simulate the full job with Qwen3-4B on an H200. sets: further settings."""
    shape = shape_of("qwen3-4b")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        arms = _arms(
            _JOB,
            list(sets),
            folder,
            shape.name,
            "H200",
            str(write_model(folder / "model", shape, "bfloat16")),
        )
        predicted = _figures(simulated(arms, folder), _JOB)
    return {"model_shape": "qwen3-4b", "gpu": "H200", "job": dataclasses.asdict(_JOB), "predicted": predicted}


if __name__ == "__main__":
    print(json.dumps(prediction(), indent=2))
