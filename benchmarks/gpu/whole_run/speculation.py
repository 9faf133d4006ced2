"""The phase `speculation`: decode steps of an engine that speculates and of one that does not, beside their costs.

Weights are random and sampling is greedy, so the acceptance here means nothing, and a step's time does not depend on
it. Prompts have few different tokens, so that the proposer finds drafts. The largest batch gets draft length 0, which
shows what speculation costs at full load. With `--eagle3`, a random draft of the usual size drafts for every batch.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from contextlib import AsyncExitStack, closing
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path
from typing import Any, Literal

import aiohttp
import numpy as np
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.gpu.plan import fits
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.shapes import shape_of, write_random_draft
from benchmarks.gpu.whole_run.e2e import device_and_model, figures_line, new_folder, write_json
from executor.engines.command import Transfer, find_vllm
from executor.engines.http.client import EngineClient
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.replica import RealReplica
from executor.system.access import new_secret
from executor.system.launchers.local import LocalLauncher
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.errors import UserError
from libra.core.ids import ReplicaId, WeightVersion
from libra.cost.hardware import Gpu, Model, find_gpu
from libra.cost.serving.sources import RolloutCostConfig, rollout_costs
from libra.cost.serving.speculation import AcceptanceConfig, SpeculationConfig
from libra.cost.serving.step_time import ReplicaCost
from libra.job.runnable.fast_rollouts import proposer_of
from libra.job.runnable.vllm import Device, Installed

_DRAFT_TOKENS, _TRAINED_TOKENS, _OUTPUT_TOKENS = 4, 3, 2048
_Cell = tuple[int, int]
_Figures = dict[str, float]


@dataclass(frozen=True, slots=True)
class _Grid:
    """window_tokens: what each stream generates while it is timed."""

    batches: tuple[int, ...] = (1, 4, 16, 32, 64, 128)
    contexts: tuple[int, ...] = (512, 8192)
    window_tokens: int = 384


_FULL, _SMALL = _Grid(), _Grid((1, 4, 8), (128,), 128)


@dataclass(frozen=True, slots=True)
class Counters:
    """vLLM's totals of generated tokens, of drafts, of drafted tokens, and of those that were accepted."""

    generated: float
    drafts: float
    drafted: float
    accepted: float

    def __sub__(self, other: "Counters") -> "Counters":
        return Counters(*(a - b for a, b in zip(astuple(self), astuple(other), strict=True)))


async def read_counters(session: aiohttp.ClientSession, base_url: str) -> Counters:
    """Read the counters from an engine's Prometheus page."""
    async with session.get(f"{base_url}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    values = {sample.name: sample.value for family in families for sample in family.samples}
    drafting = (f"spec_decode_num_{name}" for name in ("drafts", "draft_tokens", "accepted_tokens"))
    return Counters(*(values.get(f"vllm:{name}_total", 0.0) for name in ("generation_tokens", *drafting)))


def run_speculation(args: argparse.Namespace, small: bool, out: Path, progress: Progress) -> None:
    """Write speculation.json. Raises UserError."""
    folder, grid = new_folder(out / "speculation"), _SMALL if small else _FULL
    installed = find_vllm(EnginesConfig().python)
    plain = EngineConfig(
        max_num_seqs=grid.batches[-1], block_size=32 if installed.device is Device.CPU else 16
    )
    speculation = lookup_drafts(proposer_of(installed), grid)
    with tempfile.TemporaryDirectory(dir=out, prefix="model-") as weights:
        device, hardware, _ = device_and_model(args, Path(weights))
        model = shape_of(args.model_shape)
        costs = rollout_costs(hardware, model, [args.tp])
        if args.eagle3:
            draft = write_random_draft(Path(weights) / "draft", model)
            speculation = trained_drafts(str(draft), grid)
        engine = replace(plain, speculation=speculation)
        without, with_drafts = (
            asyncio.run(_measure(installed, each, args.tp, weights, grid, folder / name))
            for name, each in (("plain", plain), ("speculating", engine))
        )
    served = find_gpu(hardware), model
    rows = [
        compared_cell(cell[0], without[cell], with_drafts[cell], engine, costs, served, RolloutCostConfig())
        for cell in with_drafts
        if cell in without
    ]
    for row in rows:
        progress.row("speculation", figures_line(row))
    if not any(row["drafted_per_step"] for row in rows):
        raise UserError(f"the engine verified no draft; its log is in {folder}")
    fitted_s = fitted_verification_s(rows)
    result = {"device": device, "model_shape": args.model_shape, "tp": args.tp, "vllm": installed.version}
    write_json(
        out / "speculation.json",
        result | {"speculation": asdict(speculation), "cells": rows, "verification_s": fitted_s},
    )
    progress.row("speculation", f"on {device}, cost.rollout.verification_s would be {fitted_s:.2g}")
    worst = max(map(ratio_error, rows), key=abs)
    progress.row("speculation", f"the largest error of a step's relative cost is {worst:+.0%}")


def lookup_drafts(method: Literal["ngram", "ngram_gpu"], grid: _Grid = _FULL) -> SpeculationConfig:
    """Return the settings with which every batch but the largest drafts."""
    return SpeculationConfig(
        enabled=True,
        method=method,
        num_speculative_tokens=_DRAFT_TOKENS,
        num_speculative_tokens_per_batch_size=((1, grid.batches[-2], _DRAFT_TOKENS),),
    )


def trained_drafts(draft_model: str, grid: _Grid = _FULL) -> SpeculationConfig:
    """Return the settings with which an EAGLE-3 draft drafts for every batch."""
    lengths = ((1, grid.batches[-1], _TRAINED_TOKENS),)  # vLLM before 0.32 takes only one
    return SpeculationConfig(
        enabled=True,
        method="eagle3",
        num_speculative_tokens=_TRAINED_TOKENS,
        num_speculative_tokens_per_batch_size=lengths,
        draft_model=draft_model,
    )


def ratio_error(row: _Figures) -> float:
    """Return the error of a drafting step's predicted cost, relative to a plain step's."""
    return row["predicted_step_ratio"] / row["step_ratio"] - 1


def fitted_verification_s(rows: list[_Figures]) -> float:
    """Return the `verification_s` that removes the median error of rows which were priced with the default."""
    errors_s = [row["added_s"] - row["predicted_added_s"] for row in rows if row["drafted_per_step"]]
    return max(0.0, RolloutCostConfig().verification_s + statistics.median(errors_s))


def compared_cell(
    batch: int,
    plain: _Figures,
    drafting: _Figures,
    engine: EngineConfig,
    costs: dict[int, ReplicaCost],
    served: tuple[Gpu, Model],
    config: RolloutCostConfig,
) -> _Figures:
    """Predict the step from the drafts that were really verified, at the contexts of each measurement."""
    longest = engine.speculation.longest
    seen = AcceptanceConfig(
        (0.0,) * (longest - 1) + (min(longest, drafting["accepted_per_step"]),),
        min(1.0, drafting["drafted_per_step"] / longest),
    )
    engine = replace(engine, speculation=replace(engine.speculation, acceptance=seen))
    (cost,) = engine.applied(costs, config, served).values()
    step = cost.draft_steps[batch]
    predicted_s = step.token_s(batch * drafting["context_tokens"]) * (1 + step.accepted)
    (before,) = replace(engine, speculation=SpeculationConfig()).applied(costs, config).values()
    context_tokens = round(batch * plain["context_tokens"] * before.dispersed_kv_factor)
    predicted_plain_s = max(before.decode_s(batch, context_tokens), before.decode_host_s(batch))
    return {
        "batch": batch,
        **drafting,
        "plain_step_s": plain["step_s"],
        "added_s": drafting["step_s"] - plain["step_s"],
        "predicted_added_s": predicted_s - predicted_plain_s,
        "step_ratio": drafting["step_s"] / plain["step_s"],
        "predicted_step_ratio": predicted_s / predicted_plain_s,
    }


async def _measure(
    installed: Installed, engine: EngineConfig, tp: int, model: str, grid: _Grid, logs: Path
) -> dict[_Cell, _Figures]:
    """Start an engine, time every cell that fits its KV cache after one to warm up, and stop it."""
    on_cpu, secret = installed.device is Device.CPU, new_secret()
    config = EnginesConfig(dtype="float32" if on_cpu else "bfloat16", startup_timeout_s=900.0)
    logs.mkdir()
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(new_session(secret))
        engines = VllmLauncher(
            stack.enter_context(closing(LocalLauncher(config.host, config.ports))),
            installed,
            config,
            engine,
            max_model_len=grid.contexts[-1] + _OUTPUT_TOKENS,
            gpu_memory_utilization=0.9,
            transfer=Transfer.DISK,
            log_folder=logs,
            secret=secret,
        )
        plan = ReplicaPlan(ReplicaId(0), tp, gpus=() if on_cpu else tuple(range(tp)))
        replica = RealReplica(plan, engines, session, config, time.monotonic)
        stack.push_async_callback(replica.stop)
        report = (await replica.start(model, WeightVersion(0))).cache
        kv_tokens = report.cache(None).capacity_tokens if report else -1
        cells = [(batch, context) for context in grid.contexts for batch in grid.batches]
        cells = [cell for cell in cells if fits(cell[0], cell[1] + _OUTPUT_TOKENS, kv_tokens)]
        found: dict[_Cell, _Figures] = {}
        for cell in cells[:1] + cells:
            found[cell] = await _timed(session, replica.client, cell, grid)
            write_json(logs / "cells.json", {"cells": [{"batch": key[0]} | found[key] for key in found]})
        return found


async def _timed(session: aiohttp.ClientSession, client: EngineClient, cell: _Cell, grid: _Grid) -> _Figures:
    batch, context = cell
    prompts = [np.random.default_rng([context, i]).integers(64, 90, context).tolist() for i in range(batch)]

    def requests(count: int) -> list[GenerateRequest]:
        more: dict[str, Any] = {"temperature": 0.0, "ignore_eos": True}
        return [GenerateRequest(new_secret(), prompt, count, **more) for prompt in prompts]

    await asyncio.gather(*map(client.generate, requests(1)))  # fills the prefix cache
    first = await read_counters(session, client.base_url)
    streams = [client.open(request) for request in requests(_OUTPUT_TOKENS)]
    tasks = [asyncio.create_task(stream.run()) for stream in streams]

    async def after(num_messages: int) -> tuple[float, Counters]:
        while min(stream.num_messages for stream in streams) < num_messages:
            for task in filter(asyncio.Task.done, tasks):
                raise UserError(
                    f"a stream of batch {batch} ended while it was timed ({task.result().finish_reason})"
                )
            await asyncio.sleep(0.005)
        return time.perf_counter(), await read_counters(session, client.base_url)

    begin_s, begin = await after(2)
    end_s, end = await after(2 + grid.window_tokens // EnginesConfig().stream_interval_tokens)
    await asyncio.gather(*(client.abort(stream.request.request_id) for stream in streams))
    await asyncio.gather(*tasks)
    moved = end - begin
    sequence_steps = moved.generated - moved.accepted
    return {
        "context_tokens": context + ((begin.generated + end.generated) / 2 - first.generated) / batch,
        "drafted_per_step": moved.drafted / sequence_steps,
        "accepted_per_step": min(moved.accepted / sequence_steps, _DRAFT_TOKENS),
        "step_s": (end_s - begin_s) * batch / sequence_steps,
    }
