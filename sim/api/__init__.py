"""The simulator's Python API, for notebooks and scripts.

    result = sim.run("quickstart", policy=MyRouter)
    result.summary, result.turns, result.plot_steps()
    sweep = sim.sweep("quickstart", policies=["least_connections", (MyRouter, {"k": 2})], seeds=5, jobs=2)
    sweep.comparison(), sweep.plot_throughput()

A policy can be a class (even from a notebook cell), a built-in name, a `package.module:Class` string, a
mapping as in an experiment file, or a pair of a class or name and its settings. The name of a scheduling
method, such as `pace`, is accepted in place of a router. Without `out`, a run or a local sweep is kept in a temporary
folder for as long as its result is referenced. Invalid input raises `libra.core.errors.UserError`.
"""

from typing import TYPE_CHECKING, Any, Final

from libra.system.fast_startup import imported_quickly

if TYPE_CHECKING:
    from sim.api.compare_call import compare
    from sim.api.run_call import run
    from sim.api.search_call import search
    from sim.api.sweep_call import SweepJob, reopen, sweep
    from sim.results.comparing import Comparison
    from sim.searches.result import SearchResult

__all__ = ["Comparison", "SearchResult", "SweepJob", "compare", "reopen", "run", "search", "sweep"]

_MODULE_OF: Final = {
    "Comparison": "sim.results.comparing",
    "SearchResult": "sim.searches.result",
    "SweepJob": "sim.api.sweep_call",
    "compare": "sim.api.compare_call",
    "reopen": "sim.api.sweep_call",
    "run": "sim.api.run_call",
    "search": "sim.api.search_call",
    "sweep": "sim.api.sweep_call",
}
"""Each name is imported on first use, so that one run does not wait for sweeps and the search."""


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # Otherwise a type checker would accept any attribute.

    def __getattr__(name: str) -> Any:
        if name in _MODULE_OF:
            return getattr(imported_quickly(_MODULE_OF[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
