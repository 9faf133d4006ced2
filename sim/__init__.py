"""Libra's simulator: the cluster as a SimPy model that drives the same controller as the real one.

`sim.run`, `sim.sweep` and the other functions are loaded when first used, so that importing the package costs next to
nothing; `python -m sim` is the command line.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

import libra as libra  # before any module of this package: it settles which of them are compiled
from libra.system._moved import moved_attribute

if TYPE_CHECKING:
    from sim._benchmark.result import BenchmarkResult as BenchmarkResult
    from sim._benchmark.running import benchmark as benchmark
    from sim._calls.policy_check import check_policy as check_policy
    from sim.advice.api import advise
    from sim.api import compare, reopen, run, search, sweep
    from sim.replay import replay

__all__ = ["advise", "benchmark", "check_policy", "compare", "reopen", "replay", "run", "search", "sweep"]


def __getattr__(name: str) -> Any:
    if name in ("replay", "search"):  # modules that can be called
        return import_module(f"sim.{name}")
    if name == "advise":
        return import_module("sim.advice.api").advise
    if name in ("benchmark", "BenchmarkResult"):
        return getattr(import_module("sim._benchmark.running"), name)
    if name == "check_policy":
        return import_module("sim._calls.policy_check").check_policy
    if name in __all__:
        from sim import api

        return getattr(api, name)
    return moved_attribute(__name__, name)
