"""Libra's NCCL sender and worker extension against the NCCL receiver of the vLLM that this interpreter has.

    python -m tests.support.nccl_wire PACKING_AS_JSON

Only the device is replaced: tensors are on the CPU, streams do nothing, and the communicator is a queue that, unlike
NCCL, checks sizes. The rendezvous, the requests' fields and both sides' packing are real. It prints one line of JSON.
"""

import contextlib
import importlib
import json
import queue
import sys
import threading
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import torch
import vllm.platforms
from vllm.platforms.cpu import CpuPlatform

from executor.engines.vllm_plugins.weight_sync import WeightSyncExtension
from executor.engines.weights import UNPACKED, Packing
from executor.system.launchers.network import reserve_port
from executor.trainer.common import transfer

HOST, CPU = "127.0.0.1", torch.device("cpu")
CURRENT = threading.local()
QUEUES = defaultdict(queue.Queue)


class Communicator:
    """As NCCL does, a receiver waits for ever, and an abort ends its wait without an error."""

    disabled = False

    def __init__(self, group, device):
        self.rank, self.size = group.rank, group.world_size
        self.name = group.broadcast_obj(uuid.uuid4().hex if self.rank == 0 else None, src=0)
        self.destroyed, self.streams, self.waiting = False, set(), threading.Event()

    def broadcast(self, tensor, src, stream=None):
        assert not self.destroyed
        assert tensor.is_contiguous()
        if self.rank == src:
            for rank in range(1, self.size):
                QUEUES[self.name, rank].put(tensor.clone())
            return
        self.streams.add(id(getattr(CURRENT, "stream", None)))
        self.waiting.set()
        while not self.destroyed:
            with contextlib.suppress(queue.Empty):
                sent = QUEUES[self.name, self.rank].get(timeout=0.01)
                if (sent.numel(), sent.dtype) != (tensor.numel(), tensor.dtype):
                    raise RuntimeError(f"{sent.nbytes} bytes were sent, and {tensor.nbytes} expected")
                tensor.copy_(sent)
                return

    def destroy(self):
        self.destroyed = True


@contextlib.contextmanager
def on_stream(stream):
    before, CURRENT.stream = getattr(CURRENT, "stream", None), stream
    yield
    CURRENT.stream = before


def replace_the_device():
    vllm.platforms._current_platform = CpuPlatform()
    importlib.import_module(
        "vllm.distributed.weight_transfer.nccl_engine"
    )  # Its annotations need the real types.
    for name in ("cuda.Stream", "cuda.current_stream", "accelerator.current_stream", "Event"):
        mock.patch(f"torch.{name}", side_effect=lambda *_, **__: mock.Mock()).start()
    for name in ("cuda.current_device", "accelerator.current_device_index", "accelerator.synchronize"):
        mock.patch(f"torch.{name}", return_value=0).start()
    mock.patch("torch.cuda.stream", on_stream).start()
    mock.patch("torch.Tensor.record_stream").start()
    mock.patch("vllm.distributed.device_communicators.pynccl.PyNcclCommunicator", Communicator).start()
    transfer.torch = SimpleNamespace(**vars(torch) | {"device": lambda *_: CPU})


class Worker(WeightSyncExtension):
    """One engine of TP 1. Its model keeps what it is given without copying, as vLLM's layer-wise reload does."""

    device = CPU

    def __init__(self):
        from vllm.distributed.weight_transfer.nccl_engine import NCCLWeightTransferEngine

        self.loaded, model = {}, torch.nn.Module()
        model.load_weights = self.loaded.update
        parallel = SimpleNamespace(data_parallel_index=0, world_size=1, rank=0)
        config = SimpleNamespace(parallel_config=parallel, model_config=None)
        self.weight_transfer_engine = NCCLWeightTransferEngine(mock.Mock(), config, CPU, model)

    def init_weight_transfer_engine(self, info):
        engine = self.weight_transfer_engine
        engine.init_transfer_engine(engine.parse_init_info(info))
        self.communicator = engine.model_update_group

    def receive(self, info):
        self.loaded.clear()
        self.weight_transfer_engine.update_weights(info)
        return self.libra_end_transfer().get("error", "")


def model_of(bucket_bytes):
    """Tensors that fill a bucket exactly, span several, need padding, and are not contiguous."""
    torch.manual_seed(0)
    half = bucket_bytes // 2
    sizes = [half, 5, 3 * half + 1, 7, half - 4, 1, *torch.randint(1, half // 2, (30,)).tolist()]
    weights = {f"w{i}": torch.randn(size).bfloat16() for i, size in enumerate(sizes)}
    return weights | {"transposed": torch.randn(24, 40).bfloat16().T}


def sync(pool, workers, sender, packing, sent_as, *, abort=False):
    """Join, send and receive as the driver would have it. Returns "" if every worker has the weights, or why not."""
    port, size, weights = reserve_port(HOST), 1 + len(workers), model_of(4096)
    info = {"master_address": HOST, "master_port": port, "world_size": size, **packing.fields(init=True)}
    joins = [
        pool.submit(worker.libra_join_group, json.dumps(info | {"rank_offset": rank}))
        for rank, worker in enumerate(workers, 1)
    ]
    sender.init(0, HOST, port, size, "nccl", 120.0, sent_as.bucket_bytes, sent_as.splits)
    assert [each.result() for each in joins] == [{}] * len(workers)
    names, dtypes, shapes = map(list, zip(*transfer.describe(weights), strict=True))
    update = {"names": names, "dtype_names": dtypes, "shapes": shapes, **packing.fields(init=False)}
    loads = [pool.submit(worker.receive, update) for worker in workers]
    if abort:
        assert all(worker.communicator.waiting.wait(120) for worker in workers)
        sender.abort(port)
    else:
        sender.send(0, 1, weights.values())
    if errors := [error for each in loads if (error := each.result(120))]:
        return errors[0]
    same = all(torch.equal(worker.loaded[name], weights[name]) for worker in workers for name in weights)
    return "" if same else "other values"


def main():
    replace_the_device()
    packing = replace(Packing(**json.loads(sys.argv[1])), bucket_bytes=4096)
    workers, sender, found = [Worker(), Worker()], transfer.DirectTransfer(), {}
    with ThreadPoolExecutor() as pool:
        both = pool, workers, sender
        found["aborted"] = sync(*both, packing, packing, abort=True)
        found["packed"] = sync(*both, packing, packing)
        found["streams"] = len(workers[0].communicator.streams)
        earlier = [workers[0].communicator, sender._channels[0].channel._communicator._communicator]
        found["unpacked"] = sync(*both, UNPACKED, UNPACKED)
        found["freed"] = all(each.destroyed for each in earlier)
        found["wrong size"] = sync(*both, packing, replace(packing, bucket_bytes=2048))
        found["wrong format"] = sync(*both, packing, replace(packing, splits=not packing.splits))
    print("FOUND", json.dumps(found))


if __name__ == "__main__":
    main()
