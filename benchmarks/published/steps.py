"""Simulate a published RL training step: generation, log-probs, training and weight sync."""

import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

import sim
from benchmarks.published.models import model_of
from benchmarks.published.rows import Prediction, Row, turn_table
from libra.config.engine_layouts import block_tokens
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu, find_model, kv_capacity_tokens

ASSUMPTIONS: Final = (
    "A row is modelled with the cost profile of its framework, or `generic` if Libra has none.",
    "Response lengths are log-normal (sigma 0.8) with the published mean and cap, and a group shares half of the "
    "variance. One in 200 responses runs to the cap, as 0 to 3 % do in ML.ENERGY's chat histograms.",
    "Prompts have 100 tokens, which is what NeMo RL's token rates leave beside the responses.",
    "A split whose sizes are not given has half of the GPUs on each side, which also limits its EP.",
    "FSDP and DTensor trainers recompute all layers, at the smallest TP that fits unless one is given.",
    "FP8 applies to the engines' weights and the trainer's products. Other rows run in bf16.",
    "Without a profile, engines schedule synchronously, as vLLM did before 0.14. A node has 8 GPUs, or 4 GB200.",
    "Where a trainer's memory settings are not given or do not fit, logits are chunked and then layers recomputed.",
    "At a staleness of K, K batches are in flight. NeMo RL 0.8 has no such limit, and so has K + 1.",
    "Engines run up to 1,024 sequences and 8,192 tokens a step.",
)
_SIGMA: Final = 0.8
_RUNAWAY_PERIOD: Final = 200
_CHUNKED: Final = {"logits_chunk_tokens": 1024}
_RELIEFS: Final = ({}, _CHUNKED, _CHUNKED | {"recompute": "auto", "recompute_layers": 0})


def response_lengths(count: int, group_size: int, mean: float, cap: int) -> np.ndarray:
    """Draw the lengths of `ASSUMPTIONS` for one batch."""
    rng = np.random.default_rng(0)
    shared = np.repeat(rng.normal(size=count // group_size), group_size)
    raw = np.exp(_SIGMA * (shared + rng.normal(size=count)) / math.sqrt(2))
    if mean > 2 * cap / _RUNAWAY_PERIOD:
        raw[rng.choice(count, round(count / _RUNAWAY_PERIOD), replace=False)] = np.inf
    low, high = 1e-3, 1e3 * cap
    for _ in range(50):
        scale = math.sqrt(low * high)
        low, high = (scale, high) if np.minimum(raw * scale, cap).mean() < mean else (low, scale)
    return np.clip(np.rint(raw * low), 1, cap).astype(int)


def predict(row: Row, folder: Path) -> Prediction:
    """Simulate a few steps, and return the times of a steady one. Raises UserError."""
    measured = {key: row.number(key, 0) for key in ("generation_s", "sync_s")} | {
        "step_s": row.number("step_s")
    }
    if "training_s" in row:
        measured["training_s"] = sum(row.number(key, 0) for key in ("training_s", "logprob_s", "reference_s"))
    experiment, refusal = experiment_of(row, folder), None
    for relief in _RELIEFS:
        try:
            run = sim.run(experiment | {"trainer": experiment["trainer"] | relief}, out=folder / "run")
        except UserError as error:
            refusal = refusal or error
            continue
        row.assumed |= {key: value for key, value in relief.items() if value}
        details = {"cost_error": run.manifest.get("cost_error"), "profile": row.profile, "relief": relief}
        return Prediction(_times(run, experiment), measured, details)
    raise UserError(str(refusal))


def experiment_of(row: Row, folder: Path) -> dict[str, Any]:
    """Return the experiment of a row, whose workload is written into `folder`. Raises UserError."""
    mean, batch, gpus = row.number("mean_response"), row.count("batch"), row.count("gpus")
    if (placement := row.text("placement")) not in ("colocated", "split"):
        raise UserError(f"{row.place}: placement is {placement!r}; use colocated or split")
    train_gpus = row.assume("train_gpus", gpus if placement == "colocated" else gpus // 2)
    row.assume("rollout_gpus", gpus if placement == "colocated" else gpus - train_gpus)
    row.assume("samples_per_prompt", math.gcd(batch, 32 if row.profile.startswith("nemo_rl") else 16))
    prompt, group_size = row.assume("mean_prompt", 100), row.count("samples_per_prompt")
    cap = row.count("max_response") if "max_response" in row else row.count("max_total_tokens") - prompt
    if batch % group_size or not 1 <= mean <= cap:
        raise UserError(
            f"{row.place}: needs whole groups in a batch, and a mean_response from 1 to its cap of {cap}"
        )
    staleness, streamed = row.number("staleness"), bool(row.number("streamed", 0))
    bound = math.ceil(staleness)
    num_steps = bound + 1 + (4 if bound else 1)
    # Every batch has the same lengths, so that few steps give a steady time.
    outputs = np.tile(response_lengths(batch, group_size, mean, cap), num_steps + bound + 1)
    in_flight = batch * max(1, bound) if bound == staleness else int(batch * (1 + staleness))
    if row.profile == "nemo_rl_0.8":
        in_flight = batch * (bound + 1)
    gpu, model = row.assume("gpu", "H100"), model_of(row)
    per_node = row.assume("gpus_per_node", 4 if gpu == "GB200" else 8)
    return {
        "name": "published",
        "hardware_config": gpu,
        "model_arch_config": model,
        "cluster": {"num_nodes": -(-gpus // per_node), "gpus_per_node": per_node},
        "colocate": placement == "colocated",
        "train_gpus": train_gpus,
        "trainer": _trainer(row, prompt + cap) | ({"mini_batches": 1} if streamed else {}),
        "total_steps": num_steps,
        "batch_size": batch,
        "n_samples": group_size,
        "max_concurrent_rollouts": in_flight // group_size * group_size,
        "max_head_offpolicyness": bound,
        "stream_training": streamed,
        "workload": turn_table(folder, prompt, outputs, group_size),
        "cost": {
            "profile": row.profile,
            "rollout": {"async_scheduling": False} if row.profile == "generic" else {},
            "train": {"recompute_logprobs": bool(row.assume("old_logprob_pass", 1))},
        },
        "sim": {"metrics_period_s": 0},
        "heterogeneous_rollout": _rollout(row, model, in_flight) | {"max_model_len": prompt + cap},
    }


def _trainer(row: Row, longest: int) -> dict[str, Any]:
    is_sharded = row.text("trainer", "").startswith(("FSDP", "DTensor"))
    sizes = {
        key: row.assume(f"train_{key}", 0 if is_sharded and key == "tp" else 1)
        for key in ("tp", "pp", "cp", "ep")
    }
    stage_gpus = row.count("train_gpus") // max(1, sizes["pp"])
    if "train_gpus" in row.assumed and sizes["ep"] > stage_gpus:
        sizes["ep"] = row.assumed["train_ep"] = stage_gpus
    recompute = row.assume("recompute", "full" if row.profile.startswith("verl") or is_sharded else "none")
    partly = re.fullmatch(r"(\d+) layers", recompute)
    row.assume("mini_batch", row.count("batch"))
    return {f"train_{key}_size": size for key, size in sizes.items()} | {
        "fsdp": is_sharded,
        "fp8": row.text("precision", "") == "fp8",
        "recompute": "full" if partly else recompute,
        "recompute_layers": int(partly[1]) if partly else 0,
        "micro_batch_tokens": row.assume("micro_batch_tokens", longest),
        "reference_model": bool(row.assume("reference_model", 1)),
        "mini_batches": row.count("batch") // row.count("mini_batch"),
    }


def _rollout(row: Row, model: str | dict[str, Any], in_flight: int) -> dict[str, Any]:
    row.assume("rollout_tp", max(1, row.assume("train_tp", 1)))
    tp, is_fp8 = row.count("rollout_tp"), row.text("precision", "") == "fp8"
    shapes = find_gpu(row.text("gpu")), replace(find_model(model), weight_dtype="fp8" if is_fp8 else "bf16")
    engine: dict[str, Any] = {"max_num_seqs": 1024, "max_num_batched_tokens": 8192}
    engine["quantization"] = "fp8" if is_fp8 else "none"
    engine["enforce_eager"] = bool(row.assume("enforce_eager", 0))
    # A framework's share is of the whole GPU, and Libra's of what a colocated trainer leaves: fix the cache's size.
    share = row.assume("gpu_memory_utilization", 0.8)
    block = block_tokens(shapes[1], tp, 16)
    engine["num_gpu_blocks_override"] = kv_capacity_tokens(*shapes, tp, share) // block
    return {
        "gpu_memory_utilization": 1.0,
        "instances": [{"tp": tp, "count": row.count("rollout_gpus") // tp}],
        "scheduling": {"scheduler_type": "load_balance", "max_queue_length": in_flight},
        "engine": engine,
    }


def step_s(run: Any, experiment: dict[str, Any]) -> float:
    """Return the time of a steady step in a run of `experiment_of`."""
    return _times(run, experiment)["step_s"]


def _times(run: Any, experiment: dict[str, Any]) -> dict[str, float]:
    done = run.train_steps.iloc[experiment["max_head_offpolicyness"] :]
    steady = done.iloc[1:]
    times = {"step_s": done.finished_s.diff().mean()}
    if not experiment["stream_training"]:
        times["training_s"] = (steady.finished_s - steady.started_s).mean()
    if experiment["colocate"] and not experiment["max_head_offpolicyness"] and "training_s" in times:
        turns = run.turns[run.turns.version_first.isin(steady.version - 1)].groupby("version_first")
        times["generation_s"] = (turns.finished_s.max() - turns.started_s.min()).mean()
        times["sync_s"] = times["step_s"] - times["generation_s"] - times["training_s"]
    return times
