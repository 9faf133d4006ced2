"""Lists the GPU tensors of an engine's model that a sleep and a sync move or change. Graphs keep their addresses.

It reads a JSON object of engine commands, by name, and prints one of the lost tensors. For each command it builds the
model with vLLM's loader, and twice makes a level 2 sleep and Libra's handover of the same weights.
"""

import ctypes
import gc
import json
import multiprocessing
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch
import vllm.v1.worker.gpu_worker  # noqa: F401 - Its import gives vLLM's operators their values.
from safetensors.torch import load_file
from vllm import AsyncEngineArgs
from vllm.config import set_current_vllm_config
from vllm.device_allocator.cumem import CuMemAllocator
from vllm.distributed import init_distributed_environment, initialize_model_parallel
from vllm.model_executor.model_loader import get_model
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.model_executor.models import registry
from vllm.utils.argparse_utils import FlexibleArgumentParser

from executor.engines.vllm_plugins.bucket_loader import arriving_weights, loading_in_place
from executor.trainer.byte_stream import pack


def reachable(value, path, seen):
    """Yield the path, address and size of every GPU tensor that a module or another of vLLM's objects holds."""
    if id(value) in seen:
        return
    seen[id(value)], package = value, type(value).__module__
    if isinstance(value, torch.Tensor):
        if value.is_cuda and value.numel():
            last = sum((size - 1) * stride for size, stride in zip(value.shape, value.stride(), strict=True))
            yield path, (value.data_ptr(), (last + 1) * value.itemsize)
    elif isinstance(value, dict | list | tuple):
        for key, each in list(value.items() if isinstance(value, dict) else enumerate(value)):
            yield from reachable(each, f"{path}.{key}", seen)
    elif isinstance(value, torch.nn.Module) or (package.startswith("vllm.") and "vllm.config" not in package):
        yield from reachable(getattr(value, "__dict__", {}), path, seen)


def sleep_and_sync(model, config, weights):
    allocator, buffer = CuMemAllocator.get_instance(), torch.empty(2**17, dtype=torch.uint8, device="cuda")
    saved = [(each, each.cpu()) for each in model.buffers()]  # as vLLM's worker does
    allocator.sleep(())
    allocator.wake_up()
    for each, copy in saved:
        each.data.copy_(copy)
    described = [(name, str(each.dtype).removeprefix("torch."), each.shape) for name, each in weights.items()]
    buckets = pack(weights.values(), buffer)
    with loading_in_place(model) as targets:
        initialize_layerwise_reload(model)
        model.load_weights(arriving_weights(described, buffer, lambda: next(buckets), targets))
        finalize_layerwise_reload(model, config.model_config)
    gc.collect()


def lost_tensors(argv):
    arguments, _ = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser()).parse_known_args(argv[3:])
    config = AsyncEngineArgs.from_cli_args(arguments).create_engine_config()
    with set_current_vllm_config(config), tempfile.TemporaryDirectory() as folder:
        init_distributed_environment(1, 0, f"file://{folder}/store", 0)
        initialize_model_parallel()
        with CuMemAllocator.get_instance().use_memory_pool("weights"):
            model = get_model(vllm_config=config)
    before = dict(reachable(model, "model", {}))
    content = {name: ctypes.string_at(*place) for name, place in before.items()}
    for _ in range(2):
        sleep_and_sync(model, config, load_file(Path(arguments.model, "model.safetensors")))
    after = set(dict(reachable(model, "model", {})).values())
    lost = [
        name
        for name, place in before.items()
        if place not in after or ctypes.string_at(*place) != content[name]
    ]
    return {"tensors": len(before), "lost": lost}


if __name__ == "__main__":
    registry._run_in_subprocess = lambda inspect: inspect()
    found = {}
    for case, command in json.load(sys.stdin).items():
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            found[case] = process.submit(lost_tensors, command).result()
    print(f"\n{json.dumps(found)}")
