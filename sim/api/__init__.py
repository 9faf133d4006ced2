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

from typing import TYPE_CHECKING, Any

import sim

if not TYPE_CHECKING:  # Otherwise a type checker would accept any attribute.

    def __getattr__(name: str) -> Any:
        # The last release's docs show these classes here. `sim` exports them, and the functions too.
        if name in ("Comparison", "SearchResult", "SweepJob"):
            return getattr(sim, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
