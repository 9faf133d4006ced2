"""Gives the stand-in GPU's operators their values, as soon as the package that defines them has been imported."""

import importlib.util
import sys

_AFTER = {
    "torch": "torch_operators",
    "triton": "triton_kernels",
    "vllm.config.vllm": "vllm_defaults",
    "vllm.v1.worker.gpu_worker": "vllm_operators",
}


class _Finder:
    def find_spec(self, name, path, target=None):
        if not (values := _AFTER.pop(name, None)):
            return None
        spec = importlib.util.find_spec(name)
        _AFTER[name], run = values, spec.loader.exec_module  # A spec may be asked for and never run.

        def exec_module(module):
            run(module)
            importlib.import_module(f"tests.support.hostgpu.{_AFTER.pop(name)}").install()

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, _Finder())
importlib.import_module("tests.support.preloaded.sitecustomize")  # This file hides that one.
