"""Simulate a published measurement of one serving engine."""

import json
import re
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

import sim
from benchmarks.published.models import model_of
from benchmarks.published.rows import Prediction, Row, turn_table
from libra.core.errors import UserError

ASSUMPTIONS: Final = (
    "The engine's settings that a source leaves out are vLLM's defaults: 8,192 tokens a step, and asynchronous "
    "scheduling from 0.14 on or where no version is given.",
    "A closed loop sends ten requests per client and is judged by the latency of a whole request, because the token "
    "budget moves time between TTFT and TPOT.",
    "A saturated engine is judged by its throughput at a full batch. Prompts have 300 tokens (GPQA) or 600.",
    "An open loop runs for 120 s at a constant rate, and the first fifth of its requests is left out.",
)
_LOADS: Final = ("closed", "saturated", "open", "batch")


def schedules_ahead(row: Row) -> bool:
    """Whether the row's engine ran with asynchronous scheduling, which became vLLM's default in 0.14."""
    engine = row.text("engine", "")
    version, year = re.search(r"\b(\d+)\.(\d+)", engine), re.search(r"\b20\d\d\b", engine)
    is_new = (int(version[1]), int(version[2])) >= (0, 14) if version else not year or int(year[0]) >= 2026
    return bool(row.assume("async_scheduling", int(is_new)))


def output_lengths(row: Row) -> np.ndarray:
    """Output tokens of the requests of a row with a fixed number of clients."""
    if "output_histogram" not in row:
        waves = 1 if row.text("load") == "batch" else 10
        return np.full(row.assume("requests", waves * row.count("concurrency")), row.count("output_tokens"))
    if not re.fullmatch(r"[\d ]*[1-9][\d ]*", row.text("output_histogram")):
        raise UserError(f"{row.place}: output_histogram must be counts with spaces between them")
    counts = np.array(row.text("output_histogram").split(), dtype=int)
    edges = np.linspace(row.number("output_min"), row.number("output_max"), len(counts) + 1)
    return np.random.default_rng(0).permutation(np.repeat((edges[:-1] + edges[1:]) / 2, counts)).astype(int)


def prompt_tokens(row: Row) -> int:
    """The mean prompt length of a row."""
    return row.assume("prompt_tokens", 300 if "gpqa" in row.text("notes", "") else 600)


def predict(row: Row, folder: Path) -> Prediction:
    """Simulate the row's load on one replica. Raises UserError."""
    load, prompt, tp = row.text("load"), prompt_tokens(row), row.count("tp")
    if load not in _LOADS:
        raise UserError(f"{row.place}: load is {load!r}; use one of {', '.join(_LOADS)}")
    engine: dict[str, Any] = {"max_num_batched_tokens": row.assume("max_num_batched_tokens", 8192)}
    engine["quantization"] = {"fp8": "fp8", "bf16": "none", "fp16": "none"}.get(
        row.text("precision", ""), "auto"
    )
    if load == "open":
        count = in_flight = max(5, int(row.number("rate_per_s") * 120))
        workload, longest = _arrivals(row, folder, count), row.count("output_tokens")
        engine["max_num_seqs"] = row.assume("max_num_seqs", 128)
    else:
        outputs, in_flight = output_lengths(row), row.count("concurrency")
        workload, count, longest = turn_table(folder, prompt, outputs, 1), len(outputs), int(outputs.max())
        engine["max_num_seqs"] = in_flight
    rollout_cost = {"async_scheduling": schedules_ahead(row), "expert_parallel": row.number("ep", 1) > 1}
    experiment = {
        "name": "published",
        "hardware_config": row.text("gpu"),
        "model_arch_config": model_of(row),
        "cluster": {"num_nodes": -(-tp // 8)},
        "train_gpus": 0,
        "workload": workload,
        "n_samples": 1,
        "batch_size": count,
        "max_concurrent_rollouts": in_flight,
        "cost": {"profile": "generic", "rollout": rollout_cost},
        "sim": {"metrics_period_s": 0},
        "heterogeneous_rollout": {
            "max_model_len": prompt + longest + 16,
            "gpu_memory_utilization": row.assume(
                "gpu_memory_utilization", 0.95 if load == "saturated" else 0.9
            ),
            "instances": [{"tp": tp}],
            "scheduling": {"scheduler_type": "load_balance", "max_queue_length": in_flight},
            "engine": engine,
        },
    }
    run = sim.run(experiment, out=folder / "run")
    turns = run.turns.sort_values("submitted_s")
    if len(turns) != count:
        raise UserError(f"only {len(turns)} of {count} requests fit in the simulated engine")
    measured = {
        key: row.number(key, 0) for key in ("latency_ms", "output_tokens_per_s", "tpot_ms", "ttft_ms")
    }
    if load != "saturated" and not measured["latency_ms"]:
        measured["latency_ms"] = row.number("ttft_ms") + row.number("tpot_ms") * (longest - 1)
    return Prediction(_figures(turns, load, in_flight), measured, {"cost_error": run.manifest["cost_error"]})


def _arrivals(row: Row, folder: Path, count: int) -> dict[str, Any]:
    if not (rate := row.number("rate_per_s")):
        raise UserError(f"{row.place}: rate_per_s is 0; give the requests per second")
    prompt, path = prompt_tokens(row), folder / "requests.jsonl"
    blocks, distinct = -(-prompt // 16), max(1, row.assume("distinct_prompts", count))
    with path.open("w") as file:
        for index, which in enumerate(np.random.default_rng(0).integers(distinct, size=count).tolist()):
            request = {
                "t": index / rate,
                "prompt_tokens": prompt,
                "output_tokens": row.count("output_tokens"),
            }
            hashes = list(range(which * blocks, (which + 1) * blocks))
            print(json.dumps(request | {"hash_ids": hashes}), file=file)
    return {"kind": "requests", "path": str(path), "block_tokens": 16}


def _figures(turns: Any, load: str, in_flight: int) -> dict[str, float]:
    if load == "batch":
        return {"latency_ms": 1e3 * turns.finished_s.max()}
    if load == "saturated":
        return {"output_tokens_per_s": _steady_throughput(turns, in_flight)}
    turns = turns.iloc[len(turns) // 5 :] if load == "open" else turns
    return {
        "latency_ms": 1e3 * (turns.finished_s - turns.submitted_s).mean(),
        "tpot_ms": 1e3
        * ((turns.finished_s - turns.first_token_s) / (turns.output_tokens - 1).clip(1)).mean(),
        "ttft_ms": 1e3 * (turns.first_token_s - turns.submitted_s).mean(),
    }


def _steady_throughput(turns: pd.DataFrame, in_flight: int) -> float:
    """Tokens per second from the first full batch until fewer requests than a batch are left."""
    first, last = turns["first_token_s"].to_numpy(), turns["finished_s"].to_numpy()
    if len(turns) < in_flight + 2:
        raise UserError(f"{len(turns)} requests are too few to saturate {in_flight} slots")
    start, end = np.sort(first)[in_flight - 1], np.sort(last)[len(turns) - in_flight - 2]
    if end <= start:
        raise UserError("the simulated engine never ran a full batch")
    inside = (last.clip(start, end) - first.clip(start, end)) / np.maximum(last - first, 1e-9)
    return float((turns["output_tokens"].to_numpy() * inside).sum() / (end - start))
