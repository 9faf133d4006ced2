"""Simulate the speed-ups that verl publishes for its fully asynchronous mode.

    python -m benchmarks.asynchrony.published [--publish]

The source is docs/advance/fully_async.md of verl at 1dda039b9: Qwen2.5-Math-7B on 128 H20, with four updates between
two weight syncs. A quarter of its GPUs and batch is simulated. It gives no lengths, so they are those of
`benchmarks.published`, with a mean that matches its training time. The exit status is 1 if an error exceeds 10 %.
"""

import argparse
import logging
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Final

import sim
from benchmarks._results.store import SIMULATOR, Result, hashes, publish
from benchmarks._results.wording import percent, signed
from benchmarks.published import steps
from benchmarks.published.rows import Row, turn_table

PUBLISHED_S: Final = {0.0: 231.34, 0.1: 171.3, 0.5: 150.63}
"""Seconds between two weight syncs, by `staleness_threshold`."""
MOST_ERROR: Final = 0.1
_UPDATES: Final = 4
_STEPS: Final = 32
_WARM_UP_STEPS: Final = 12
_MEAN_TOKENS: Final = 1100
_PROMPT_TOKENS: Final = 100
_JOB: Final = {
    "framework": "verl",
    "trainer": "FSDP2",
    "model": "Qwen2.5-Math-7B",
    "gpu": "H20",
    "gpus": 32,
    "placement": "split",
    "batch": 512,
    "mini_batch": 128,
    "samples_per_prompt": 16,
    "mean_response": _MEAN_TOKENS,
    "max_response": 28672,
    "rollout_tp": 4,
    "reference_model": 0,
    "old_logprob_pass": 0,
    "staleness": 0,
}
_IN_FLIGHT: Final = 4 * 16 * 16
"""Each of the four replicas has 16 groups."""


def simulated_s(threshold: float, folder: Path) -> float:
    """Return the steady time between two weight syncs."""
    job = steps.experiment_of(Row({key: str(value) for key, value in _JOB.items()}), folder)
    ahead = _UPDATES * (1 + threshold) - 1
    count, longest = job["batch_size"] * (_STEPS + int(ahead) + 3), int(_JOB["max_response"])
    lengths = steps.response_lengths(count, job["n_samples"], _MEAN_TOKENS, longest)
    job["workload"] = turn_table(folder, _PROMPT_TOKENS, lengths, job["n_samples"])
    settings = {
        "total_steps": _STEPS,
        "sync_interval": _UPDATES,
        "max_batches_ahead": ahead,
        "max_head_offpolicyness": None,
        "max_concurrent_rollouts": _IN_FLIGHT,
        "heterogeneous_rollout.scheduling.max_queue_length": _IN_FLIGHT,
        "trainer.logits_chunk_tokens": 1024,
        "sim.max_sim_s": 10**6,
    }
    finished_s = sim.run(job, set=settings).train_steps["finished_s"].to_numpy()
    return _UPDATES * float(finished_s[-1] - finished_s[_WARM_UP_STEPS - 1]) / (_STEPS - _WARM_UP_STEPS)


def main() -> int:
    """Print each speed-up over a threshold of 0."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as folder:
        found_s = {threshold: simulated_s(threshold, Path(folder)) for threshold in PUBLISHED_S}
    errors: list[float] = []
    table = [["`staleness_threshold`", "Published speed-up", "Simulated", "Error"]]
    for threshold in filter(None, PUBLISHED_S):
        published, simulated = (times[0.0] / times[threshold] for times in (PUBLISHED_S, found_s))
        errors.append(simulated / published - 1)
        table.append([str(threshold), f"{published:.2f}", f"{simulated:.2f}", signed(errors[-1])])
    worst = max(map(abs, errors))
    result = Result(
        "verl_asynchrony",
        command="python -m benchmarks.asynchrony.published",
        hardware="verl measured Qwen2.5-Math-7B on 128 H20. A quarter of those GPUs and of the batch is simulated.",
        inputs=hashes(["benchmarks/asynchrony/published.py", "benchmarks/published/steps.py", *SIMULATOR]),
        differences=["The arms differ in `max_batches_ahead`, and the baseline has a threshold of 0."],
        values={"error": percent(worst)},
        tables={"speedups": table},
    )
    print(result)
    if args.publish:
        publish(result)
    return int(worst > MOST_ERROR)


if __name__ == "__main__":
    sys.exit(main())
