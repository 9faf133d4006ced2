"""Measures the memory of both ends of the colocated handover.

`python -m tests.support.handover ROOT FAMILY...` loads vLLM's own models on two tensor-parallel ranks, with the
weights left unpacked as on a GPU. Families with experts must come first. Each rank leaves `found-RANK.json`.
"""

import json
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from executor.engines.vllm_plugins import bucket_loader
from executor.engines.vllm_plugins.bucket_loader import BucketLoader
from executor.trainer.byte_stream import PIECES_PER_BUCKET, pack

BUCKET_BYTES = 2**15


class Allocations(TorchDispatchMode):
    """`peak`: the most bytes that this thread's new tensors have held at once."""

    def __init__(self):
        super().__init__()
        self.live, self.peak = weakref.WeakSet(), 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if bucket_loader._Placeholder in types:
            return NotImplemented  # The placeholder goes first, so that what it allocates is seen too.
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and not result.is_meta:
            given = (each.untyped_storage() for each in args if isinstance(each, torch.Tensor))
            if all(each is not result.untyped_storage() for each in given):
                self.live.add(result.untyped_storage())
                self.peak = max(self.peak, sum(each.nbytes() for each in self.live))
        return result

    def run(self, function, *arguments):
        with self:
            return function(*arguments)


def on_copies(collective):
    """Return a collective that gives gloo uncounted copies of its tensors.

    gloo's thread releases them some time after the call returns, so the count would depend on the machine's load.
    """

    def call(*arguments, **options):
        with _disable_current_modes():
            copies = tree_map_only(torch.Tensor, torch.clone, arguments)
            collective(*copies, **options)
            for own, copy in zip(tree_leaves(arguments), tree_leaves(copies), strict=True):
                if isinstance(own, torch.Tensor):
                    own.copy_(copy)

    return call


@mock.patch.multiple(dist, broadcast=on_copies(dist.broadcast), all_gather=on_copies(dist.all_gather))
def measure_gathering(stream):
    """Return whether a trainer's pieces are the bytes of its whole weights, and the peak of each way in buckets."""
    buffer, sent, peaks = torch.zeros(BUCKET_BYTES, dtype=torch.uint8), [], []
    for tensors in ((each for _, each in stream.read()), stream.pieces(BUCKET_BYTES // PIECES_PER_BUCKET)):
        with Allocations() as allocations:
            sent.append([bucket.numpy().tobytes() for bucket in pack(tensors, buffer.zero_())])
        peaks.append(allocations.peak / BUCKET_BYTES)
    return {"is_exact": sent[0] == sent[1], "whole": peaks[0], "pieces": peaks[1]}


class Stream:
    """Stands in for a trainer that holds these weights whole."""

    def __init__(self, weights):
        self.described, self.shards, self.num_read = weights, [SimpleNamespace(weight=torch.empty(0))], 0

    def pieces(self, most_bytes):
        for tensor in self.described.values():
            self.num_read += 1
            yield tensor


def hand_over(weights, worker, bucket_bytes=BUCKET_BYTES):
    """Send the weights through real shared memory. Returns the worker's peak in buckets, without the buffer."""
    from executor.trainer.colocation import bucket_sender

    sender, loading = bucket_sender.BucketSender(Stream(weights), 0, None), Allocations()
    with mock.patch.object(bucket_sender, "all_gather_json", lambda own, group: [own]):
        offer = sender.open([0], bucket_bytes)
        assert worker.libra_open_handover(json.dumps(offer["handles"])) == {}
        with ThreadPoolExecutor() as pool:
            sent = pool.submit(sender.send, [0], 120.0)
            loading.run(worker.libra_load_handover, json.dumps(offer["weights"]))
            assert sent.result() == {"errors": [""]}
    return loading.peak / bucket_bytes


class VllmWorker(BucketLoader):
    """One of vLLM's models, and the reload of its model runner."""

    rank, device = 0, torch.device("cpu")

    def __init__(self, config):
        from vllm.model_executor.model_loader import get_model

        self.config, self.model = config, get_model(vllm_config=config)

    def get_model(self):
        return self.model

    def reload_weights(self, weights_iterator):
        from vllm.v1.worker.gpu_model_runner import GPUModelRunner

        config = self.config
        runner = mock.Mock(vllm_config=config, get_model=self.get_model, lora_config=None)
        runner.model_config, runner.load_config = config.model_config, config.load_config
        GPUModelRunner.reload_weights(runner, weights_iterator=weights_iterator)


def unpack_as_on_a_gpu():
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
    from vllm.model_executor.layers import utils
    from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method as experts

    def leave_plain(method, layer):
        method.unquantized_backend = experts.UnquantizedMoeBackend.TRITON

    CpuCommunicator._all_group_ranks_share_shm_group_name = lambda _: False
    utils.dispatch_cpu_unquantized_gemm = lambda layer, remove_weight: None
    experts.UnquantizedFusedMoEMethod.process_weights_after_loading = leave_plain


def load_family(folder, rank):
    """The oracle is what vLLM loaded from the files. The parameters are spoiled before each handover."""
    from vllm.config import set_current_vllm_config
    from vllm.distributed import ensure_model_parallel_initialized, init_distributed_environment
    from vllm.engine.arg_utils import EngineArgs

    arguments = EngineArgs(str(folder), dtype="bfloat16", tensor_parallel_size=2, enforce_eager=True)
    config, found = arguments.create_engine_config(), {}
    weights = load_file(folder / "model.safetensors")
    with set_current_vllm_config(config):
        init_distributed_environment(2, rank, (folder.parent / "rendezvous").as_uri(), rank, "gloo")
        ensure_model_parallel_initialized(2, 1)
        worker = VllmWorker(config)
        wanted = {name: (each.data_ptr(), each.clone()) for name, each in worker.model.named_parameters()}
        for way, is_plain in (("in_place", bucket_loader._can_load_in_place), ("layerwise", lambda _: False)):
            for each in worker.model.parameters():
                each.data.fill_(torch.nan)
            with mock.patch.object(bucket_loader, "_can_load_in_place", is_plain):
                found[way] = hand_over(weights, worker)
            found[f"{way}_wrong"] = [
                name
                for name, each in worker.model.named_parameters()
                if each.data_ptr() != wanted[name][0] or not each.equal(wanted[name][1])
            ]
    (folder / f"found-{rank}.json").write_text(json.dumps(found))


def run_rank(rank, root, families):
    for family in families:
        load_family(root / family, rank)


if __name__ == "__main__":
    import torch.multiprocessing
    import vllm.v1.worker.cpu_worker  # noqa: F401
    from vllm.model_executor.models import registry

    from tests.support.tiny_families import make_family

    folder, chosen = Path(sys.argv[1]), sys.argv[2:]
    for name in chosen:
        file = make_family(name, folder / name) / "model.safetensors"
        save_file({key: each.bfloat16() for key, each in load_file(file).items()}, file)
    unpack_as_on_a_gpu()
    registry._run_in_subprocess = lambda function: function()  # Each would import vLLM again.
    torch.multiprocessing.start_processes(run_rank, (folder, chosen), 2, start_method="fork")
