"""Self-test checks that each exercise one feature by training a tiny model with `executor run`.

Each check takes the cluster under test and a run folder, and returns a verdict. It raises UserError if it
fails, or `TooSmall` if the cluster has too few GPUs.
"""

import asyncio
import math
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np
import yaml

from executor.selftest.site import JOIN_TIMEOUT, KV_CACHE, Site
from executor.startup.checks.memory import Verdict
from executor.storage.plan_file import PlanFile
from executor.storage.run_state import Exit, RunState, request_stop
from executor.system.launchers.local import ManagedProcess, last_lines
from libra.core.errors import UserError
from libra.record.learning import STEPS_FILE, read_curve
from libra.system import atomic
from libra.usercode.shadowing import module_command

_MODEL_S: Final = 300.0
MAX_LOGPROB_DIFF: Final = 0.05
"""The limit on a step's mean log-prob difference between engine and trainer. The runs are on-policy, so only
rounding should cause one.
"""
_PLANNER: Final = {"initial_allocation_strategy": "configured", "warmup_steps": 1, "min_history_size": 4}
FORCED_SWAP: Final[dict[str, Any]] = _PLANNER | {
    "enabled": True,
    "plan_interval": 1,
    "runtime_reconfigure_training": True,
    "runtime_cluster_swap_enabled": True,
    "force_runtime_reconfigure": True,
    "force_train_gpus": 2,
    "force_rollout_tp_list": [1],
}
"""Planner settings that force a cluster swap from one trainer rank and two engines to two ranks and one engine."""
FORCED_LOAN: Final[dict[str, Any]] = _PLANNER | {
    "elastic_hybrid_planning_enabled": True,
    "elastic_hybrid_rule": "published",
    "elastic_hybrid_max_rollout_pressure": 100,
    "elastic_hybrid_borrow_train_rollout_ratio": 1e-6,
    "elastic_hybrid_release_train_rollout_ratio": 1e-6,
    "elastic_hybrid_join_timeout_s": 900,
    "elastic_hybrid_signal_ttl_steps": 100_000,  # Many tiny steps pass while a rank starts.
}
"""Planner settings that lend an engine's GPU to the trainer, regardless of the benefit."""
_DEFAULT_KV_CACHE: Final = {KV_CACHE: None}
"""An override that lets vLLM size the KV cache, as in a training job. From vLLM 0.36, an automatically sized
cache is put to sleep by different code.
"""
_STEPS: Final = 3
_ENDLESS: Final = 100_000
_MAX_STREAMING_STEPS: Final = 30
"""The steps that a run may take until it streams. Whether a batch is streamed depends on its timing."""
_RUN: Final = "run"
_POLL_S: Final = 0.5
_WARNING: Final = " warning: "
"""The marker after an incident's timestamp that distinguishes a warning from a fault."""


class TooSmall(Exception):
    """Raised if the cluster has too few GPUs for a check."""


def write_tiny_model(folder: Path, num_experts: int = 0, **sizes: int) -> None:
    """Write a tiny random model to `folder`, passing `sizes` to `make_tiny_model`.

    A subprocess writes it, so that this process does not need torch.

    Every token is routed to all experts, because in bfloat16 the engine and trainer would sometimes select
    different ones. Raises UserError on failure.
    """
    argv = module_command(sys.executable, "executor.testing.tiny_model")
    argv += [str(folder), "--initializer-range", "0.1"]
    argv += [f"--{name.replace('_', '-')}={size}" for name, size in sizes.items()]
    if num_experts:
        argv += ["--num-experts", str(num_experts), "--experts-per-token", str(num_experts)]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=_MODEL_S, check=False)
    except subprocess.TimeoutExpired:
        raise UserError(
            f"no model was written in {_MODEL_S:g} s; check its file system", place=folder.parent
        ) from None
    if done.returncode:
        last_line = done.stderr.strip().rpartition("\n")[2]
        fix = "free space there, and use the Python of `make install-gpu` or `make install-real`"
        raise UserError(f"the tiny model cannot be written ({last_line})", place=folder.parent, fix=fix)


def _smallest_cluster(site: Site, num_gpus: int, tp: int = 1) -> dict[str, int]:
    """Return a `cluster` config that spreads `num_gpus` over as many nodes as possible.

    The number of GPUs per node is a multiple of `tp`.
    """
    layout = site.plan().layout
    num_gpus = -(-num_gpus // tp) * tp
    for per_node in range(tp, layout.gpus_per_node + 1, tp):
        num_nodes = -(-num_gpus // per_node)
        if num_nodes <= len(layout.train_gpus):
            return {"num_nodes": num_nodes, "gpus_per_node": per_node}
    shared = f", with at least {tp} on a node" if tp > 1 else ""
    raise TooSmall(f"it needs {num_gpus} {'GPUs' if layout.on_gpus else 'processes'}{shared}")


def _disaggregated(site: Site, sizes: list[int], sync: str = "disk") -> dict[str, Any]:
    """Return settings for a disaggregated run with one trainer rank and engines of the given TP sizes."""
    return {
        "cluster": _smallest_cluster(site, 1 + sum(sizes), max(sizes)),
        "train_gpus": 1,
        "heterogeneous_rollout.instances": [{"tp": size} for size in sizes],
        "executor.weight_sync.mode": sync,
        "total_steps": _STEPS,
    }


def _across_nodes(site: Site) -> dict[str, Any]:
    """Return settings for a cluster of at least three GPUs: one runs an engine, and the rest train."""
    cluster = _smallest_cluster(site, 3)
    num_ranks = cluster["num_nodes"] * cluster["gpus_per_node"] - 1
    return _disaggregated(site, [1]) | {"cluster": cluster, "train_gpus": num_ranks}


def _colocated(site: Site) -> dict[str, Any]:
    num_gpus = min(2, site.plan().resolved.experiment.cluster.num_gpus)
    return {
        "cluster": _smallest_cluster(site, num_gpus),
        "colocate": True,
        "train_gpus": num_gpus,
        "heterogeneous_rollout.instances": [{"tp": 1, "count": num_gpus}],
        "executor.weight_sync.mode": "direct",
        "total_steps": _STEPS,
    }


async def engine(site: Site, folder: Path) -> Verdict:
    """Check generation on an engine with TP size 2."""
    return await _train(site, folder, _disaggregated(site, [2]), "an engine with TP 2")


async def trainer(site: Site, folder: Path) -> Verdict:
    """Check data-parallel training, across nodes if there are several."""
    settings = _across_nodes(site)
    return await _train(site, folder, settings, f"{settings['train_gpus']} ranks")


async def disk_sync(site: Site, folder: Path) -> Verdict:
    """Check weight sync through the shared file system."""
    return await _train(site, folder, _disaggregated(site, [1], "disk"), "a rank and an engine")


async def direct_sync(site: Site, folder: Path) -> Verdict:
    """Check weight sync by direct broadcast from the trainer to the engine."""
    return await _train(site, folder, _disaggregated(site, [1], "direct"), "a rank and an engine")


async def resume(site: Site, folder: Path) -> Verdict:
    """Check resuming from a checkpoint, reusing the `trainer` check's run if possible to save a startup."""
    try:
        settings = _across_nodes(site)
    except TooSmall:
        settings = _colocated(site)
    earlier = folder.with_name(trainer.__name__)
    if RunState.read(earlier / _RUN).exit_status == Exit.DONE:
        folder = earlier
    else:
        await _train(site, folder, settings, "")
    before = _steps_of(folder)
    verdict = await _train(site, folder, settings | {"total_steps": 2 * _STEPS}, f"from step {_STEPS}")
    if _steps_of(folder)[:_STEPS] != before:
        raise UserError("the run began again instead of resuming", fix="send the archive")
    return verdict


async def colocation(site: Site, folder: Path) -> Verdict:
    """Check that colocated engines with the default KV cache size can sleep during training."""
    settings = _colocated(site) | _DEFAULT_KV_CACHE | {"colocated_engines": "sleep"}
    return await _train(site, folder, settings, "engines slept during training")


async def context(site: Site, folder: Path) -> Verdict:
    """Check context parallelism across two trainer ranks."""
    settings = _colocated(site) | {"cluster": _smallest_cluster(site, 2), "trainer.train_cp_size": 2}
    return await _train(site, folder, settings, "2 ranks with CP 2")


async def streaming(site: Site, folder: Path) -> Verdict:
    """Check streaming training, which computes gradients before the batch is complete."""
    settings = _disaggregated(site, [1], "direct") | {"stream_training": True}
    return await _train_streaming(site, folder, settings, "a rank trained while an engine generated")


async def swap(site: Site, folder: Path) -> Verdict:
    """Check that the trainer can restart with an extra GPU taken from an engine (a cluster swap)."""

    def has_trained_since() -> bool:
        applied = [each.step for each in PlanFile.read(folder / _RUN).entries if each.kind == "applied"]
        return bool(applied) and len(_steps_of(folder)) >= applied[0] + _STEPS

    settings = _disaggregated(site, [1, 1]) | {
        "global_resource_planner": FORCED_SWAP,
        "total_steps": _ENDLESS,
    }
    return await _train(site, folder, settings, "an engine became a second rank", has_trained_since)


async def loan(site: Site, folder: Path) -> Verdict:
    """Check that an engine's GPU can be lent to the running trainer."""

    def has_trained_since() -> bool:
        return sum(step["figures"].get("num_joiners", 0) > 0 for step in _steps_of(folder)) >= _STEPS

    settings = _disaggregated(site, [1, 1]) | {
        "global_resource_planner": FORCED_LOAN,
        JOIN_TIMEOUT: site.join_timeout_s(),
        "total_steps": _ENDLESS,
    }
    return await _train(site, folder, settings, "an engine's GPU joined the trainer", has_trained_since)


async def whole_nodes(site: Site, folder: Path) -> Verdict:
    """Check MoE training on up to two whole nodes, with TP, EP and, if it fits, PP."""
    layout = site.plan().layout
    num_nodes, per_node = min(2, len(layout.train_gpus)), layout.gpus_per_node // 2 * 2
    if not per_node:
        raise TooSmall(f"it needs 2 {'GPUs' if layout.on_gpus else 'processes'} on a node")
    num_gpus = num_nodes * per_node
    pp = 2 if num_gpus % 4 == 0 else 1
    tp = 2 if per_node > 2 else 1
    dp = per_node // tp
    model = folder / "model"
    await asyncio.to_thread(write_tiny_model, model, num_experts=2 * per_node)
    settings = _colocated(site) | {
        "cluster": {"num_nodes": num_nodes, "gpus_per_node": per_node},
        "train_gpus": num_gpus,
        "trainer.train_tp_size": 2,
        "trainer.train_pp_size": pp,
        "trainer.train_ep_size": 2,
        "heterogeneous_rollout.instances": [{"tp": tp, "dp": dp, "count": num_nodes}],
        "model_arch_config": str(model),
        "executor.model_path": str(model),
    }
    what = f"experts on {num_gpus} ranks with TP 2, PP {pp} and EP 2, and engines with TP {tp} and DP {dp}"
    return await _train(site, folder, settings, what)


async def own_layout(site: Site, folder: Path) -> Verdict:
    """Check the user's own GPU placement and parallelism, using a tiny model sized to shard evenly."""
    layout, own = site.layout, site.layout.settings
    if not own:
        return Verdict("", "skipped", layout.missing)
    num_gpus = own["cluster"]["num_nodes"] * own["cluster"]["gpus_per_node"]
    # An earlier failure has restricted the test to one host.
    if num_gpus > site.plan().resolved.experiment.cluster.num_gpus:
        raise TooSmall(f"it needs the job's {num_gpus} GPUs")
    instances = own["heterogeneous_rollout.instances"]
    tp, pp, ep = (own.get(f"trainer.train_{name}_size", 1) for name in ("tp", "pp", "ep"))
    kv_heads = math.lcm(2, tp, *(each["tp"] for each in instances))
    experts = math.lcm(2, ep, *(each["tp"] * each["dp"] for each in instances)) if layout.has_experts else 0
    sizes = {
        "num_layers": max(2, pp),
        "num_heads": 2 * kv_heads,
        "num_kv_heads": kv_heads,
        "intermediate_size": 64 * kv_heads,
    }
    model = folder / "model"
    await asyncio.to_thread(write_tiny_model, model, num_experts=experts, **sizes)
    batch_size = max(24, 8 * layout.num_dp_ranks)  # At least two groups per data-parallel rank.
    settings = own | _DEFAULT_KV_CACHE | {"model_arch_config": str(model), "executor.model_path": str(model)}
    settings |= {"batch_size": batch_size, "max_concurrent_rollouts": batch_size, "total_steps": _STEPS}
    train = _train_streaming if own["stream_training"] else _train
    return await train(site, folder, settings, "the job's own layout")


async def _train_streaming(site: Site, folder: Path, settings: dict[str, Any], what: str) -> Verdict:
    """Run a tiny job until the trainer has computed gradients before a batch was complete."""

    def is_over() -> bool:
        num_steps = len(_steps_of(folder))
        return num_steps >= (_STEPS if _has_streamed(folder) else _MAX_STREAMING_STEPS)

    # The last group starts only when another has finished, which gives each batch a tail.
    tiny = site.job(settings).tree
    tail = {"max_concurrent_rollouts": tiny["batch_size"] - tiny["n_samples"]}
    return await _train(site, folder, settings | tail | {"total_steps": _ENDLESS}, what, is_over)


async def _train(
    site: Site, folder: Path, settings: dict[str, Any], what: str, is_over: Callable[[], bool] | None = None
) -> Verdict:
    """Run a tiny training job, then check that engine and trainer log-probs agree.

    Args:
        what: A description of the tested feature, for the result message.
        is_over: A callback that stops the run early by returning True.
    """
    file, root, log = folder / "experiment.yaml", folder / _RUN, folder / "driver.log"
    atomic.write_file(file, yaml.safe_dump(site.job(settings).tree), private=True)
    argv = [*module_command(sys.executable, "executor"), "run", str(file), "--out", str(root)]
    process = await ManagedProcess.start("the run", argv, {}, log)
    expected = Exit.DONE
    try:
        while process.returncode is None:
            await asyncio.sleep(_POLL_S)
            if is_over and expected == Exit.DONE and is_over():
                request_stop(root, save=False)
                expected = Exit.STOPPED
    finally:
        await process.stop()
    if process.returncode != expected:
        raise UserError(_failure_cause(root, log, process.returncode))
    incidents = RunState.read(root).incidents
    if faults := [line for line in incidents if _WARNING not in line]:
        raise UserError(f"it recovered from a fault: {faults[0]}")
    num_nodes = settings["cluster"]["num_nodes"]
    where = f"on {num_nodes} nodes" if num_nodes > 1 else "on one node"
    found = f"{what}, {where}; {_compare_logprobs(_steps_of(folder))}"
    if settings.get("stream_training") and not _has_streamed(folder):
        return Verdict("", "warning", f"each batch was complete before it could be streamed; {found}")
    if incidents:
        return Verdict("", "warning", f"{incidents[0].partition(_WARNING)[2]}; {found}")
    return Verdict("", "ok", found)


def _has_streamed(folder: Path) -> bool:
    return any(step["figures"]["num_streamed"] for step in _steps_of(folder))


def _failure_cause(root: Path, log: Path, status: int | None) -> str:
    log_lines = [line for line in last_lines(log) if line.strip()]
    errors = [line.removeprefix("error: ") for line in log_lines if line.startswith("error: ")]
    if cause := RunState.read(root).first_error or "".join(errors[-1:]):
        # Point to the log instead, because its last lines do not fit in a table row.
        return re.sub(r"last lines of (\S+):$", r"see \1", cause)
    return f"the run ended with status {status}: {log_lines[-1] if log_lines else 'it said nothing'}"


def _compare_logprobs(steps: list[dict[str, Any]]) -> str:
    if not any(step["figures"]["updated"] for step in steps[:-1]):
        raise UserError("no step changed the weights, so no sync was tried", fix="send the archive")
    gaps = [step["figures"]["logprob_diff_mean"] for step in steps if step["figures"]["updated"]]
    max_diff = float(np.max(gaps))  # Unlike `max`, this propagates NaN.
    if not max_diff <= MAX_LOGPROB_DIFF:
        raise UserError(
            f"the log-probs of engine and trainer differ by {max_diff:.3g}",
            fix="do not train here, and send the archive",
        )
    return f"over {len(steps)} steps, the log-probs of engine and trainer differ by {max_diff:.1g}"


def _steps_of(folder: Path) -> list[dict[str, Any]]:
    return read_curve(folder / _RUN / STEPS_FILE)
