"""A CPU platform and a rollout backend for verl, which loads this module through `VERL_USE_EXTERNAL_MODULES`."""

import sys
import types
from importlib import import_module

import torch
from verl.plugin.platform.platform_cuda import PlatformCUDA
from verl.plugin.platform.platform_manager import set_platform

_ROLLOUT = "tests.support.verl_cpu.rollout"


class Device(types.ModuleType):
    """Stands in for `torch.cuda`. It is `torch.cpu`, and answers other questions with zero."""

    def mem_get_info(self, *_):
        return 1, 1

    def get_device_name(self, *_):
        return "CPU"

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(torch.cpu, name, lambda *_, **__: 0)


class Cpu(PlatformCUDA):
    device_name, vendor_name, device_module = "cpu", "none", Device("cpu")

    def is_available(self):
        return True

    def current_device(self):
        return "cpu"

    def communication_backend_name(self):
        return "gloo"

    def set_device(self, *_):
        pass

    synchronize = empty_cache = manual_seed = manual_seed_all = set_allocator_settings = set_device


def install():
    set_platform(Cpu())
    sys.modules["megatron"] = sys.modules["vllm"] = None  # verl would import both in every process.
    init = torch.distributed.init_process_group
    # verl would ask for "cpu:gloo,cpu:gloo".
    torch.distributed.init_process_group = lambda backend=None, **more: init("gloo", **more)

    from verl.workers.rollout import base, replica

    base._ROLLOUT_REGISTRY["vllm", "async"] = f"{_ROLLOUT}.Weights"
    replica.RolloutReplicaRegistry.register("vllm", lambda: import_module(_ROLLOUT).Replica)


install()
