"""Both ends of the colocated handover in one process, on real shared memory: values, memory and faults."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from executor.engines.vllm_plugins.bucket_loader import BucketLoader
from executor.trainer.colocation.bucket_sender import BucketSender
from tests.support.handover import Stream, hand_over

pytestmark = pytest.mark.real

BUCKET_BYTES = 4096


def weights_of(sizes):
    torch.manual_seed(0)
    return {f"w{i}": torch.randn(size).bfloat16() for i, size in enumerate(sizes)}


class Worker(BucketLoader):
    """Loads modules of three tensors, and reads none before it has them all, as vLLM does when it repacks them."""

    rank, device = 0, torch.device("cpu")

    def __init__(self, weights):
        self.model = {name: torch.zeros_like(tensor) for name, tensor in weights.items()}

    def get_model(self):
        return torch.nn.Module()

    def reload_weights(self, weights_iterator):
        module = {}
        for name, tensor in weights_iterator:
            module[name] = tensor
            del tensor
            if len(module) == 3:
                for each in list(module):
                    self.model[each].copy_(module.pop(each))


class PlainWorker(Worker):
    """Has one module that needs no processing. load(parameter, weight) stands for its loader."""

    def __init__(self, shape, load):
        self.module, self.load = torch.nn.Module(), load
        self.module.quant_method = type("UnquantizedFusedMoEMethod", (), {})()
        self.module.quant_method.unquantized_backend = SimpleNamespace(name="TRITON")
        self.module.weight = torch.nn.Parameter(torch.zeros(shape), requires_grad=False)
        self.module.weight.weight_loader = self.reload_weights

    def get_model(self):
        return self.module

    def reload_weights(self, weights_iterator):
        for _, weight in weights_iterator:
            self.load(self.module.weight, weight)


def shared_bytes():
    files = [path for path in Path("/proc/self/fd").iterdir() if path.is_symlink()]
    return {
        path.stat().st_ino: path.stat().st_size for path in files if "libra-weights" in str(path.readlink())
    }


def opened(monkeypatch, sizes):
    monkeypatch.setattr("executor.trainer.colocation.bucket_sender.all_gather_json", lambda own, group: [own])
    stream = Stream(weights_of(sizes))
    sender = BucketSender(stream, 0, None)
    return stream, sender, Worker(stream.described), sender.open([0], BUCKET_BYTES)


@pytest.mark.parametrize("module", [[601, 300, 1100], [5, 3 * BUCKET_BYTES, 2048]])
def test_modules_that_are_repacked_take_the_memory_of_one(module):
    weights = weights_of(module * 30)
    worker = Worker(weights)
    assert hand_over(weights, worker, BUCKET_BYTES) == 2 * sum(module) / BUCKET_BYTES
    assert all(torch.equal(worker.model[name], tensor) for name, tensor in weights.items())
    assert not shared_bytes()


def test_the_buffer_is_one_bucket(monkeypatch):
    _, sender, _, _ = opened(monkeypatch, [BUCKET_BYTES] * 9)
    assert list(shared_bytes().values()) == [BUCKET_BYTES]
    sender.send([], 0.0)


def swap_halves(parameter, weight):
    for target, half in zip(parameter.chunk(2, 1), reversed(weight.chunk(2, 1)), strict=True):
        for expert, matrix in enumerate(half.unbind()):
            target[expert] = matrix


def through_a_temporary(parameter, weight):
    parameter.copy_(torch.empty(weight.shape).copy_(weight))


def copy_then_compute(parameter, weight):
    parameter.copy_(weight)
    parameter[0] = weight[1] * 2


@pytest.mark.parametrize("inference", [False, True])
@pytest.mark.parametrize(
    ("shape", "load", "is_bounded"),
    [
        ((6, 50, 70), lambda to, weight: to.data.copy_(weight), True),
        ((6, 50, 35), lambda to, weight: to.copy_(weight.narrow(2, 35, 35)), True),
        ((6, 70, 25), lambda to, weight: to.copy_(weight[:, 1::2].permute(0, 2, 1)), True),
        ((200, 70), lambda to, weight: to.copy_(weight.view(-1, 70)[100:]), True),
        ((6, 50, 70), swap_halves, True),
        ((6, 50, 70), lambda to, weight: to.copy_(weight[2]), False),
        ((6, 50, 70), lambda to, weight: to.copy_(weight.view(torch.int16)), False),
        ((6, 70, 50), lambda to, weight: to.copy_(weight.transpose(1, 2).contiguous()), False),
        ((6, 50, 70), through_a_temporary, False),
        ((6, 50, 70), copy_then_compute, False),
    ],
)
def test_a_loader_that_only_copies_views_needs_no_memory_and_any_loader_is_exact(
    shape, load, is_bounded, inference
):
    weights, worker, wanted = weights_of([(6, 50, 70)] * 2), PlainWorker(shape, load), torch.zeros(shape)
    load(wanted, weights["w1"])
    worker.reload_weights = torch.inference_mode(inference)(worker.reload_weights)
    assert (hand_over(weights, worker, BUCKET_BYTES) == 0) == is_bounded
    assert torch.equal(worker.module.weight, wanted)
    assert "modules" not in vars(worker.module)


def test_a_loader_may_keep_a_weight_unless_it_has_loaded_it():
    weights, kept = weights_of([(50, 70)] * 2), []
    hand_over(weights, PlainWorker((50, 70), lambda _, weight: kept.append(weight)), BUCKET_BYTES)
    assert torch.equal(torch.stack(kept), torch.stack(list(weights.values())))
    hand_over(
        weights, PlainWorker((50, 70), lambda to, weight: kept.append((to.copy_(weight), weight))), 4096
    )
    with pytest.raises(RuntimeError, match="vLLM read w1 again after loading it"):
        kept[-1][1].sum()


@pytest.mark.timeout(900)
def test_vllm_models_load_exactly_within_half_a_bucket(tmp_path):
    families = ("glm4_moe", "deepseek_v3", "qwen3", "gemma3", "phi3")
    command = [sys.executable, "-m", "tests.support.handover", tmp_path, *families]
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TMPDIR": str(tmp_path)}
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path may have only 107 characters.
        env["VLLM_RPC_BASE_PATH"] = sockets
        done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-6000:]
    for path in (tmp_path / family / f"found-{rank}.json" for family in families for rank in (0, 1)):
        found = json.loads(path.read_text())
        assert found["in_place_wrong"] == [], path
        assert found["in_place"] <= 0.5 < 4 < found["layerwise"], path


@pytest.mark.parametrize("fault", ["closes", "is silent", "is a stranger"])
def test_a_rank_gathers_to_the_end_without_its_engine(monkeypatch, fault):
    stream, sender, worker, offer = opened(monkeypatch, [1000] * 9)
    with socket.socket(socket.AF_UNIX) as stranger:
        if fault == "is a stranger":
            stranger.connect(f"\0{offer['handles'][0]['socket']}")
            stranger.sendall(b"x" * 32)
        else:
            worker.libra_open_handover(json.dumps(offer["handles"]))
        if fault == "closes":
            worker.libra_close_handover()
        (error,) = sender.send([0], 0.05)["errors"]
        if fault == "is a stranger":
            assert stranger.recv(1) == b""
    assert "the engine stopped reading" in error
    assert stream.num_read == 9
    if fault == "is silent":
        with pytest.raises(OSError, match="Broken pipe"):
            worker.libra_load_handover(json.dumps(offer["weights"]))
    assert not shared_bytes()
