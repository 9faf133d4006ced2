"""A patch to vLLM's scheduler that sends sampled log-probs as one list per step.

It runs in the engine core, where vLLM would otherwise slice and serialise three arrays per sampled token.
Only requests to Libra's own generation endpoint are affected, and scheduling is unchanged.
"""

# pyright: reportMissingImports=false

from collections.abc import Callable
from typing import Any, Final

REQUEST_PREFIX: Final = "libra-tokens-"
"""The prefix of the engine-side id of every request from Libra's token route."""
LOGPROBS_KEY: Final = "libra_logprobs"
"""The key for a step's batched log-probs in `kv_transfer_params`, which accepts any data.

The step's first token-route output carries the data-parallel rank, the request ids (None if unchanged for
this rank), each request's first row (None for one row each) and the log-probs.
"""


def make_scheduler(*args: Any, vllm_config: Any, **kwargs: Any) -> Any:
    """Build vLLM's default scheduler, patched to batch log-probs. Pass this as `--scheduler-cls`."""
    from vllm.v1.core.sched.async_scheduler import AsyncScheduler
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine import EngineCoreOutput
    from vllm.v1.outputs import LogprobsLists

    kind = AsyncScheduler if vllm_config.scheduler_config.async_scheduling else Scheduler
    scheduler: Any = kind(*args, vllm_config=vllm_config, **kwargs)
    # The token route can also read vLLM's arrays, so a version with different fields needs no patch. vLLM
    # 0.36 and later send one table per step natively.
    if {"logprobs", "cu_num_generated_tokens"} <= set(LogprobsLists._fields) and {
        "new_logprobs",
        "kv_transfer_params",
    } <= set(EngineCoreOutput.__struct_fields__):
        rank = vllm_config.parallel_config.data_parallel_rank
        scheduler.update_from_output = _BatchedUpdate(scheduler.update_from_output, rank)
    return scheduler


class _FilteredLogprobs:
    """A proxy for a step's log-probs that skips per-request slicing for Libra's own endpoint."""

    def __init__(self, table: Any, others: set[int]) -> None:
        self._table, self._others = table, others

    def slice_request(self, index: int, count: int) -> Any:
        return self._table.slice_request(index, count) if index in self._others else None


class _BatchedUpdate:
    """A wrapper for vLLM's `update_from_output` that sends a decode step's log-probs as one list.

    The list goes to the API server. Its request ids are resent only if they or their order change, which is
    rare.
    """

    def __init__(self, update: Callable[[Any, Any], Any], rank: int = 0) -> None:
        self._update = update
        self._rank = rank
        self._names: list[str] = []
        self._others: set[int] = set()
        self._told: set[int] = set()  # The API servers that have received `_names`.

    def __call__(self, scheduled: Any, step: Any) -> Any:
        table = step.logprobs
        if table is None:
            return self._update(scheduled, step)
        if step.req_ids != self._names:
            self._names, self._told = list(step.req_ids), set()
            self._others = {i for i, name in enumerate(self._names) if not name.startswith(REQUEST_PREFIX)}
        step.logprobs = _FilteredLogprobs(table, self._others) if self._others else None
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
