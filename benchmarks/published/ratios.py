"""Simulate a published speed-up of rollouts by speculation or FP8, as the ratio of two makespans on one replica."""

import warnings
from pathlib import Path
from typing import Any, Final

import numpy as np

import sim
from benchmarks.published.models import model_of
from benchmarks.published.rows import Prediction, Row, turn_table
from benchmarks.published.steps import response_lengths
from libra.core.errors import ResultWarning, UserError
from libra.cost.hardware import find_model

ASSUMPTIONS: Final = (
    "The column `assumed` names the cells that the source does not give, and `read` says how much of it was read.",
    "Rows whose id begins with `held` come from sources that no cost was fitted to.",
    "One replica serves its share of the requests. Their lengths are equal, or log-normal as for whole steps.",
    "Every batch size gets the whole draft, and every sequence the mean acceptance.",
    "SGLang is modelled as vLLM, and an MTP head as an EAGLE-3 draft where the row's shape has none.",
)
_FP8: Final = {
    "fp8_weights": {"quantization": "fp8"},
    "fp8_kv": {"kv_cache_dtype": "fp8"},
    "fp8_both": {"quantization": "fp8", "kv_cache_dtype": "fp8"},
}
_DRAFTS: Final = ("ngram", "eagle3", "mtp")


def predict(row: Row, folder: Path) -> Prediction:
    """Simulate the row's load without and with its technique. Raises UserError."""
    before_s, after_s = (
        _makespan_s(row, engine, folder / name) for name, engine in (("before", {}), ("after", _changed(row)))
    )
    return Prediction({"ratio": before_s / after_s}, {"ratio": row.number("ratio")})


def _in_flight(row: Row) -> int:
    return row.count("concurrency" if "concurrency" in row else "requests")


def _changed(row: Row) -> dict[str, Any]:
    if (technique := row.text("technique")) in _FP8:
        return _FP8[technique]
    if technique not in _DRAFTS:
        raise UserError(f"{row.place}: technique is {technique!r}; use one of {', '.join([*_DRAFTS, *_FP8])}")
    length = row.count("draft_tokens")
    acceptance = {
        "accepted_tokens": [0.0] * (length - 1) + [row.number("tokens_per_step") - 1],
        "draft_rate": row.number("draft_rate", 1),
        "measured_on": row.text("id"),
    }
    speculation = {
        "enabled": True,
        "method": technique if technique != "mtp" or find_model(model_of(row)).has_mtp_head else "eagle3",
        "num_speculative_tokens": length,
        "num_speculative_tokens_per_batch_size": [[1, _in_flight(row), length]],
        "acceptance": acceptance,
    }
    return {"speculation": speculation}


def _makespan_s(row: Row, engine: dict[str, Any], folder: Path) -> float:
    count, prompt, longest = row.count("requests"), row.count("prompt_tokens"), row.count("max_response")
    mean, in_flight = row.number("mean_response"), _in_flight(row)
    outputs = np.full(count, longest) if mean >= longest else response_lengths(count, 1, mean, longest)
    folder.mkdir()
    settings = {
        "max_num_seqs": max(256, in_flight),
        "max_num_batched_tokens": 8192,
        "enforce_eager": bool(row.number("enforce_eager", 0)),
    }
    experiment = {
        "name": "published",
        "hardware_config": row.text("gpu"),
        "model_arch_config": model_of(row),
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "train_gpus": 0,
        "workload": turn_table(folder, prompt, outputs, 1),
        "n_samples": 1,
        "batch_size": count,
        "max_concurrent_rollouts": in_flight,
        "cost": {
            "profile": "generic",
            "rollout": {"async_scheduling": bool(row.number("async_scheduling", 1))},
        },
        "sim": {"metrics_period_s": 0},
        "heterogeneous_rollout": {
            "max_model_len": prompt + longest + 16,
            "gpu_memory_utilization": row.number("gpu_memory_utilization", 0.9),
            "instances": [{"tp": row.count("tp")}],
            "scheduling": {"scheduler_type": "load_balance", "max_queue_length": in_flight},
            "engine": settings | engine,
        },
    }
    with warnings.catch_warnings(action="ignore", category=ResultWarning):
        return float(sim.run(experiment, out=folder / "run").turns.finished_s.max())
