"""The phase `host`: CPU time per token of API server, engine core and client, by Libra's route and by vLLM's own.

Three emulated engines take turns in each round: one with `transport: stock`, one with `transport: batched`,
and vLLM's offline interface without log-probs. Figures are medians over the rounds, after one round of warm-up.
"""

# pyright: reportMissingImports=false, reportMissingModuleSource=false

import argparse
import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np

from benchmarks.gpu.engine import set_environment
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.train import own_process
from benchmarks.gpu.whole_run.e2e import figures_line, new_folder, write_json
from benchmarks.gpu.whole_run.emulation import Emulation, emulation_of
from benchmarks.gpu.whole_run.host_cpu import cpu_times_s
from executor.engines.command import Transfer, find_vllm
from executor.engines.http.client import EngineClient
from executor.engines.http.session import new_session
from executor.engines.http.wire import GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.replica import RealReplica
from executor.system.access import new_secret
from executor.system.launchers.local import LocalLauncher
from executor.testing.tiny_model import make_tiny_model
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.errors import UserError
from libra.core.ids import ReplicaId, WeightVersion

_PROMPT_TOKENS, _MAX_MODEL_LEN, _MAX_STREAMS, _KV_BYTES = 64, 512, 512, 2**29
_FULL = ((128, 384, ()), (512, 384, ()), (128, 384, ("</answer>",)))
"""Streams, output tokens and stop strings of each case. The stop string never comes."""
_SMALL = ((16, 48, ()),)
_Case = tuple[int, int, tuple[str, ...]]
_Figures = dict[str, float]
_offline: Any = None


def run_host(args: argparse.Namespace, small: bool, out: Path, progress: Progress) -> None:
    """Write host.json. Raises UserError."""
    emulation = emulation_of(args) or Emulation()
    folder = new_folder(out / "host")
    cases, rounds = (_SMALL, 1) if small else (_FULL, 5)
    rows = asyncio.run(_measure(folder, emulation, cases, rounds, progress))
    write_json(out / "host.json", {"device": emulation.label, "model": emulation.model, "cases": rows})


async def _measure(
    folder: Path, emulation: Emulation, cases: tuple[_Case, ...], rounds: int, progress: Progress
) -> list[dict[str, Any]]:
    model, secret = make_tiny_model(folder / "model"), new_secret()
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(new_session(secret))
        launcher = stack.enter_context(closing(LocalLauncher(EnginesConfig().host, EnginesConfig().ports)))
        process = stack.enter_context(own_process())
        arms: dict[str, Callable[[_Case, int], Awaitable[_Figures]]] = {}
        transport: Literal["stock", "batched"]
        for number, transport in enumerate(("stock", "batched")):
            config = EnginesConfig(
                dtype="float32",
                kv_cache_memory_bytes=_KV_BYTES,
                extra_args=emulation.flags(),
                transport=transport,
            )
            engines = VllmLauncher(
                launcher,
                find_vllm(config.python),
                config,
                EngineConfig(max_num_seqs=_MAX_STREAMS, max_num_batched_tokens=2048, block_size=32),
                max_model_len=_MAX_MODEL_LEN,
                gpu_memory_utilization=0.9,
                transfer=Transfer.DISK,
                log_folder=folder,
                secret=secret,
            )
            replica = RealReplica(ReplicaPlan(ReplicaId(number), 1), engines, session, config, time.monotonic)
            stack.push_async_callback(replica.stop)
            await replica.start(str(model), WeightVersion(0))
            if replica.client.fallback:
                raise UserError(f"Libra's route does not work on this vLLM: {replica.client.fallback}")
            arms[transport] = partial(_served, replica.client)
        stack.callback(lambda: process.submit(_stop_offline).result())
        await asyncio.wrap_future(process.submit(_start_offline, model, emulation))
        arms["bare"] = lambda case, number: asyncio.wrap_future(process.submit(_bare, case, number))
        rows = []
        for index, case in enumerate(cases):
            numbers = range(index * (rounds + 1), (index + 1) * (rounds + 1))
            timed = [{name: await arm(case, number) for name, arm in arms.items()} for number in numbers][1:]
            rows.append(_row(case, timed))
            for name in (*arms, "ratios"):
                what = f"{emulation.label}, {case[0]} streams{', stop strings' if case[2] else ''}, {name}"
                progress.row("host", f"{what}: {figures_line(rows[-1][name])}")
    return rows


def _row(case: _Case, rounds: list[dict[str, _Figures]]) -> dict[str, Any]:
    """Ratios are taken within each round, since the machine's speed drifts."""
    for each in rounds:
        ours = each["batched"]
        each["ratios"] = {
            "api_server_over_stock": ours["api_server_us"] / each["stock"]["api_server_us"],
            "engine_core_over_bare": ours["engine_core_us"] / each["bare"]["engine_core_us"],
            "api_server_and_driver_over_core": (ours["api_server_us"] + ours["driver_us"])
            / ours["engine_core_us"],
        }
    medians = {
        arm: {name: statistics.median(each[arm][name] for each in rounds) for name in figures}
        for arm, figures in rounds[0].items()
    }
    return {"streams": case[0], "output_tokens": case[1], "stop_strings": bool(case[2]), **medians}


def _prompts(case: _Case, number: int) -> list[list[int]]:
    return np.random.default_rng(number).integers(64, 90, (case[0], _PROMPT_TOKENS)).tolist()


class _Meter:
    """Measures the CPU time of this process and of one engine below it."""

    def __init__(self, port: str = "") -> None:
        self._port = port
        self._before, self._begin_s = cpu_times_s(port), time.perf_counter()
        self._own_s = time.process_time()

    def per_token(self, case: _Case, num_tokens: int) -> _Figures:
        seconds, own_s = time.perf_counter() - self._begin_s, time.process_time() - self._own_s
        if num_tokens != case[0] * case[1]:
            raise UserError(f"the engine gave {num_tokens} tokens for {case[0]} streams of {case[1]}")
        after = cpu_times_s(self._port)
        spent = {role: after[role] - self._before[role] for role in after} | {"driver": own_s}
        figures = {f"{role}_us": 1e6 * cpu_s / num_tokens for role, cpu_s in spent.items()}
        return figures | {"tokens_per_s": num_tokens / seconds}


async def _served(client: EngineClient, case: _Case, number: int) -> _Figures:
    requests = [
        GenerateRequest(f"{number}.{i}", prompt, case[1], seed=i, ignore_eos=True, stop=case[2])
        for i, prompt in enumerate(_prompts(case, number))
    ]
    meter = _Meter(client.base_url.rpartition(":")[2])
    results = await asyncio.gather(*map(client.generate, requests))
    return meter.per_token(case, sum(len(result.logprobs) for result in results))


def _start_offline(model: Path, emulation: Emulation) -> None:
    global _offline
    set_environment(True, model / "steps.csv")
    from vllm import LLM

    _offline = LLM(
        str(model),
        dtype="float32",
        max_model_len=_MAX_MODEL_LEN,
        max_num_seqs=_MAX_STREAMS,
        max_num_batched_tokens=2048,
        block_size=32,
        kv_cache_memory_bytes=_KV_BYTES,
        enforce_eager=True,
        **emulation.keywords(),
    )


def _bare(case: _Case, number: int) -> _Figures:
    from vllm import SamplingParams

    sampling = SamplingParams(max_tokens=case[1], ignore_eos=True, detokenize=False)
    prompts = [{"prompt_token_ids": prompt} for prompt in _prompts(case, number)]
    meter = _Meter()
    outputs = _offline.generate(prompts, sampling, use_tqdm=False)
    return meter.per_token(case, sum(len(output.outputs[0].token_ids) for output in outputs))


def _stop_offline() -> None:
    if _offline is not None:
        _offline.llm_engine.engine_core.shutdown()
