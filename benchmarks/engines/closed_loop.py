"""Simulates the rows of `engines.csv`: clients that each send their next request when the last one has ended."""

import tempfile
import warnings
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

import sim

_WAVES: Final = 4
"""Requests of each client."""


def measured_ms(row: Any) -> float:
    """Return the mean latency of a request."""
    return row.ttft_ms + row.tpot_ms * (row.output_tokens * (1 + row.shortest_share) / 2 - 1)


def simulated(row: Any) -> tuple[float, float]:
    """Return the mean latency in ms, and the error bar that the run states. Raises UserError."""
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        run = sim.run(experiment_of(row, Path(folder)), out=Path(folder) / "run")
        return latency_ms(run), run.manifest["cost_error"]["engine_percent"]


def latency_ms(run: Any) -> float:
    """Return the mean latency of a run's requests."""
    return 1e3 * (run.turns.finished_s - run.turns.submitted_s).mean()


def experiment_of(row: Any, folder: Path) -> dict[str, Any]:
    """Return the experiment of a row, whose requests are written into `folder`."""
    count, rng = _WAVES * row.concurrency, np.random.default_rng(0)
    prompts, outputs = (
        rng.permutation(np.linspace(row.shortest_share * size, size, count)).astype(int)
        for size in (row.prompt_tokens, row.output_tokens)
    )
    ids = np.arange(count)
    turns = {
        "trajectory_id": ids,
        "prompt_id": ids,
        "turn": 0,
        "prompt_tokens": prompts,
        "output_tokens": outputs,
    }
    path = folder / "turns.csv"
    pd.DataFrame(turns).to_csv(path, index=False)
    return _experiment(row, path)


def memory_share(row: Any) -> float:
    """Return vLLM's share of memory. SGLang's leaves out activations and CUDA graphs."""
    return min(0.98, row.memory_share + 0.05 * row.engine.startswith("SGLang"))


def _experiment(row: Any, path: Path) -> dict[str, Any]:
    engine = {
        "max_num_batched_tokens": max(row.max_num_batched_tokens, row.concurrency),
        "max_num_seqs": row.concurrency,
        "quantization": {"fp8": "fp8", "bf16": "none"}.get(row.precision, "auto"),
        "kv_cache_dtype": "fp8" if row.kv_dtype == "fp8" else "auto",
    }
    return {
        "name": "published",
        "hardware_config": row.gpu,
        "model_arch_config": row.model,
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "train_gpus": 0,
        "workload": {"kind": "turns", "path": str(path)},
        "n_samples": 1,
        "batch_size": _WAVES * row.concurrency,
        "max_concurrent_rollouts": row.concurrency,
        "cost": {"profile": "generic", "rollout": {"expert_parallel": row.ep > 1}},
        "sim": {"metrics_period_s": 0},
        "heterogeneous_rollout": {
            "max_model_len": row.prompt_tokens + row.output_tokens + 16,
            "gpu_memory_utilization": memory_share(row),
            "instances": [{"tp": row.tp}],
            "scheduling": {"scheduler_type": "load_balance", "max_queue_length": row.concurrency},
            "engine": engine,
        },
    }
