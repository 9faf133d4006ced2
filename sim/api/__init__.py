"""The simulator's Python API, for notebooks and scripts.

    result = sim.run("quickstart", policy=MyRouter)
    result.summary, result.turns, result.plot_steps()
    sweep = sim.sweep("quickstart", policies=["least_connections", (MyRouter, {"k": 2})], seeds=5, jobs=2)
    sweep.comparison(), sweep.plot_throughput()

A policy can be a class (even from a notebook cell), a built-in name, a `package.module:Class` string, a
mapping as in an experiment file, or a pair of a class or name and its settings. The name of a scheduling
method, such as `pace`, is accepted in place of a router. Without `out`, results are kept in a temporary
folder for as long as they are referenced. Invalid input raises `libra.core.errors.UserError`.
"""

from typing import TYPE_CHECKING, Any, Final

from libra.system._fast_startup import imported_quickly

if TYPE_CHECKING:
    from sim._calls.sweep_job import SweepJob, reopen
    from sim.api._compare import compare
    from sim.api._run import run
    from sim.api._search import search
    from sim.api._sweep import sweep
    from sim.results._comparing import Comparison
    from sim.search._result import SearchResult

__all__ = ["Comparison", "SearchResult", "SweepJob", "compare", "reopen", "run", "search", "sweep"]

_MODULE_OF: Final = {
    "Comparison": "sim.results._comparing",
    "SearchResult": "sim.search._result",
    "SweepJob": "sim._calls.sweep_job",
    "compare": "sim.api._compare",
    "reopen": "sim._calls.sweep_job",
    "run": "sim.api._run",
    "search": "sim.api._search",
    "sweep": "sim.api._sweep",
}
"""Each name is imported on first use, so that one run does not wait for sweeps and the search."""


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # Otherwise a type checker would accept any attribute.

    def __getattr__(name: str) -> Any:
        if name in _MODULE_OF:
            return getattr(imported_quickly(_MODULE_OF[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
