"""vLLM's own scheduler, changed to send the token route's log-probs as one list a step. It runs in the engine core.

vLLM slices and serialises three arrays for each sampled token. Scheduling itself is unchanged, and so are the outputs
of requests that came by another route.
"""

# pyright: reportMissingImports=false

from collections.abc import Callable
from typing import Any, Final

REQUEST_PREFIX: Final = "libra-tokens-"
"""Begins the engine's id of every request that came by the token route."""
LOGPROBS_KEY: Final = "libra_logprobs"
"""A step's attention rank, request ids (None for those that this rank last sent), the first row of each (None for one
row each) and log-probs travel under this key, with the route's first output of the step. They are in
`kv_transfer_params`, which takes any data."""


def make_scheduler(*args: Any, vllm_config: Any, **kwargs: Any) -> Any:
    """Build the scheduler that vLLM would choose by itself. This function is the value of `--scheduler-cls`."""
    from vllm.v1.core.sched.async_scheduler import AsyncScheduler
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine import EngineCoreOutput
    from vllm.v1.outputs import LogprobsLists

    kind = AsyncScheduler if vllm_config.scheduler_config.async_scheduling else Scheduler
    scheduler: Any = kind(*args, vllm_config=vllm_config, **kwargs)
    # The route reads vLLM's arrays as well, so a version with other fields needs no hook. From 0.36 on, vLLM
    # sends one table a step by itself.
    if {"logprobs", "cu_num_generated_tokens"} <= set(LogprobsLists._fields) and {
        "new_logprobs",
        "kv_transfer_params",
    } <= set(EngineCoreOutput.__struct_fields__):
        rank = vllm_config.parallel_config.data_parallel_rank
        scheduler.update_from_output = _BatchedUpdate(scheduler.update_from_output, rank)
    return scheduler


class _OthersOnly:
    """Stands in for a step's log-probs, and slices them only for requests that came by another route."""

    def __init__(self, table: Any, others: set[int]) -> None:
        self._table, self._others = table, others

    def slice_request(self, index: int, count: int) -> Any:
        return self._table.slice_request(index, count) if index in self._others else None


class _BatchedUpdate:
    """Wraps the scheduler's `update_from_output`. Most steps have the requests of the step before, in its order."""

    def __init__(self, update: Callable[[Any, Any], Any], rank: int = 0) -> None:
        self._update = update
        self._rank = rank
        self._names: list[str] = []
        self._others: set[int] = set()
        self._told: set[int] = set()  # the API servers that have `_names`

    def __call__(self, scheduled: Any, step: Any) -> Any:
        table = step.logprobs
        if table is None:
            return self._update(scheduled, step)
        if step.req_ids != self._names:
            self._names, self._told = list(step.req_ids), set()
            self._others = {i for i, name in enumerate(self._names) if not name.startswith(REQUEST_PREFIX)}
        step.logprobs = _OthersOnly(table, self._others) if self._others else None
        try:
            by_client = self._update(scheduled, step)
        finally:
            step.logprobs = table
        for client, batch in by_client.items():
            first = next((each for each in batch.outputs if each.request_id.startswith(REQUEST_PREFIX)), None)
            if first is not None:
                names = None if client in self._told else self._names
                self._told.add(client)
                sampled = table.logprobs[:, 0].tolist()
                rows = table.cu_num_generated_tokens
                first.kv_transfer_params = {LOGPROBS_KEY: (self._rank, names, rows, sampled)}
        return by_client
