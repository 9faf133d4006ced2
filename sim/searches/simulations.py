"""Runs a search's simulations in batches, deduplicating equivalent jobs."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from libra.job.resolved import Resolved, hash_tree
from libra.policies.routing.load_balance import LoadBalanceConfig
from sim.runner.estimating import expected_steps
from sim.searches.batching import in_next_batch
from sim.sweeps.execute import Backend, CellResult, Output, is_finished, run_cells
from sim.sweeps.grid import Cell
from sim.sweeps.identity import Inputs

_MERGED_SPEEDUP: Final = 5
"""The approximate speedup from merging turns, used only to order a batch."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """A request to run one simulation (a sweep cell) for a search.

    Attributes:
        resolved: The resolved config.
        keeps_tables: Whether to record full tables as well as the summary.
        on_end: Called with the error, or an empty string, once the result is known.
    """

    cell: Cell
    resolved: Resolved
    keeps_tables: bool
    on_end: Callable[[str], None]


class Simulations:
    """Runs and tracks the simulations in one directory. Equivalent jobs share a single result."""

    def __init__(self, output: Output, inputs: Inputs, backend: Callable[[Inputs], Backend]) -> None:
        self._output, self._inputs, self._backend = output, inputs, backend
        self._by_job: dict[tuple[str, bool], str] = {}
        self._owners: dict[str, str] = {}
        self._errors: dict[str, str] = {}

    def run(self, wanted: Sequence[Wanted]) -> None:
        """Run the unfinished simulations, batched with those from other parts of the search.

        Raises:
            UserError: If the backend itself fails.
        """
        in_next_batch(self._run_batch, wanted)

    def has_ended(self, name: str) -> bool:
        """Return whether the named simulation has finished or failed."""
        return self.owner_of(name) in self._errors

    def owner_of(self, name: str) -> str:
        """Return the name of the simulation that stores this one's result: itself or an equivalent one."""
        return self._owners.get(name, name)

    def error_of(self, name: str) -> str:
        """Return the named simulation's error message, or an empty string."""
        return self._errors[self.owner_of(name)]

    def _run_batch(self, wanted: Sequence[Wanted]) -> None:
        waiting: dict[str, list[Wanted]] = {}
        for each in wanted:
            owner = self._owners[each.cell.name] = self._owner(each)
            waiting.setdefault(owner, []).append(each)

        def on_result(result: CellResult) -> None:
            self._errors[result.name] = result.error
            for each in waiting.pop(result.name):
                each.on_end(result.error)

        for name in list(waiting):
            if name in self._errors or is_finished(self._output.directory, name):
                on_result(CellResult(name, self._errors.get(name, "")))
        if not waiting:
            return
        # Run the longest first, so that no worker starts a long one while the others go idle.
        missing = sorted((each[0] for each in waiting.values()), key=_cost, reverse=True)
        full = frozenset(name for name, asked in waiting.items() if any(each.keeps_tables for each in asked))
        now = Inputs.of([each.resolved for each in missing])
        backend = self._backend(Inputs({**now.digests, **self._inputs.digests}))
        run_cells(replace(self._output, full_cells=full), [each.cell for each in missing], backend, on_result)
        for name in list(waiting):  # Another process has finished these in the meantime.
            on_result(CellResult(name))

    def _owner(self, wanted: Wanted) -> str:
        name, job = wanted.cell.name, _job_hash(wanted.resolved)
        first = self._by_job.setdefault((job, wanted.keeps_tables), name)
        self._by_job.setdefault((job, False), first)
        return name if is_finished(self._output.directory, name) else first


def _job_hash(resolved: Resolved) -> str:
    """Hash a config for deduplication, ignoring differences that cannot affect the simulation."""
    experiment, tree = resolved.experiment, resolved.tree()
    if experiment.colocate and not experiment.dedicated_replicas and experiment.cost.sync.mode == "host":
        tree["cost"]["sync"]["mode"] = "direct"  # Both hand weights over in GPU memory.
    if type(router := resolved.policies["routing"].config) is LoadBalanceConfig:
        limit = min(router.max_queue_length, experiment.max_concurrent_rollouts)
        tree["heterogeneous_rollout"]["scheduling"]["max_queue_length"] = limit
    return hash_tree(tree)


def _cost(wanted: Wanted) -> float:
    config, experiment = wanted.resolved.private["sim"], wanted.resolved.experiment
    num_steps = expected_steps(wanted.resolved) if config.estimate else experiment.total_steps
    return num_steps * (1 if config.merged_turns else _MERGED_SPEEDUP) / config.scale
