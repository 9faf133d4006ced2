# vLLM and torch are installed only in an engine's environment, and vLLM has no reliable type hints.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingImports=false, reportUntypedBaseClass=false, reportUnknownParameterType=false
# pyright: reportMissingTypeStubs=false, reportUnknownLambdaType=false
"""A vLLM KV connector, which engines load through `kv_connector_module_path`."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata
from vllm.distributed.parallel_state import get_tensor_model_parallel_rank
from vllm.logger import init_logger

from executor.engines.vllm_plugins import kv_files
from executor.engines.vllm_plugins.kv_files import FETCH, PARK, VERSION, Note

log = init_logger("vllm.libra_kv")


@dataclass
class Job:
    """A request's KV blocks to save to a file or load from one, starting at block index `first`."""

    request_id: str
    name: str
    block_ids: list[int]
    first: int
    digest: str
    weights: int


@dataclass
class Jobs(KVConnectorMetadata):
    """The KV loads and stores that the workers perform in one step."""

    loads: list[Job] = field(default_factory=list)
    stores: list[Job] = field(default_factory=list)


class LibraKvConnector(KVConnectorBase_V1):
    """A vLLM connector that moves a prefix's KV cache between engines through a shared folder.

    The scheduler and each worker have their own instance. Only requests with one of these
    `kv_transfer_params` are affected:

    - `libra_park` saves the request's prefix cache hits when it ends, but no newly computed blocks. The
      requester must delete the files.
    - `libra_fetch` loads saved blocks beyond the engine's own hits, if the tokens, weights, block size and TP
      size match. Unreadable blocks are recomputed (`kv_load_failure_policy: recompute`).
    """

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        self._block_size: int = vllm_config.cache_config.block_size
        self._num_blocks: int = kv_cache_config.num_blocks
        self._tp: int = vllm_config.parallel_config.tensor_parallel_size
        self._folder = Path(self._kv_transfer_config.get_from_extra_config("folder", ""))
        # Scheduler state.
        self._found: dict[str, int] = {}  # Prefix cache hits, in tokens, of each `libra_park` request.
        self._loads: list[Job] = []
        self._stores: list[Job] = []
        # Worker state.
        self._caches: dict[str, Any] = {}
        self._failed_blocks: set[int] = set()

    # Scheduler side

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        """Return how many tokens beyond the engine's own cache hits can be loaded from disk."""
        params = request.kv_transfer_params or {}
        if PARK in params:
            self._found.setdefault(request.request_id, num_computed_tokens)
        note = self._matching_saved_kv(request, params)
        if note is None or note.num_tokens <= num_computed_tokens:
            return 0, False
        return note.num_tokens - num_computed_tokens, False

    def _matching_saved_kv(self, request: Any, params: dict[str, Any]) -> Note | None:
        if FETCH not in params:
            return None
        note = kv_files.read_note(self._folder, params[FETCH])
        if note is None:
            return None
        tokens = list(request.all_token_ids)
        wanted = (self._block_size, self._tp, params[VERSION])
        if (note.block_size, note.tp, note.weights) != wanted or note.num_tokens >= len(tokens):
            return None
        return note if kv_files.digest(tokens[: note.num_tokens]) == note.digest else None

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Queue a load of saved KV into the request's newly allocated blocks."""
        if num_external_tokens > 0:
            params = request.kv_transfer_params
            note = self._matching_saved_kv(request, params)
            assert note is not None
            end = note.num_tokens // self._block_size
            first = end - num_external_tokens // self._block_size
            ids = list(blocks.get_block_ids()[0])[first:end]
            self._loads.append(Job(request.request_id, params[FETCH], ids, first, note.digest, note.weights))

    def build_connector_meta(self, scheduler_output: Any) -> Jobs:
        """Return the queued KV loads and stores for the workers, and clear the queues."""
        jobs = Jobs(self._loads, self._stores)
        self._loads, self._stores = [], []
        return jobs

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        """Queue a finished request's cached prefix for saving to disk, if the request asked for that.

        The request's KV blocks are freed only once all workers have written their shards.
        """
        params = request.kv_transfer_params or {}
        found = self._found.pop(request.request_id, 0) // self._block_size
        if PARK not in params or not found or len(block_ids) < found:
            return False, None
        tokens = list(request.all_token_ids)[: found * self._block_size]
        token_digest = kv_files.digest(tokens)
        self._stores.append(
            Job(request.request_id, params[PARK], list(block_ids[:found]), 0, token_digest, params[VERSION])
        )
        return True, None

    # Worker side

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        """Remember each layer's KV cache tensor."""
        self._caches = kv_caches

    def _jobs(self) -> Jobs:
        jobs = self._get_connector_metadata()
        assert isinstance(jobs, Jobs)
        return jobs

    def _block_dimension(self, cache: Any) -> int:
        """Return a KV cache tensor's block dimension, which varies by backend."""
        return list(cache.shape).index(self._num_blocks)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Load saved KV cache from disk into the blocks of the requests that need it in this step."""
        for job in self._jobs().loads:
            try:
                self._load(job)
            except Exception as error:  # The engine recomputes these blocks.
                log.warning("parked KV %s cannot be read: %s", job.name, error)
                self._failed_blocks.update(job.block_ids)

    def _load(self, job: Job) -> None:
        rank = get_tensor_model_parallel_rank()
        parts = load_file(kv_files.data_path(self._folder, job.name, rank))
        if parts.keys() != self._caches.keys():
            raise ValueError("the cached KV has different layers")
        for layer, cache in self._caches.items():
            dim = self._block_dimension(cache)
            part = parts[layer].narrow(dim, job.first, len(job.block_ids))
            if part.dtype != cache.dtype:
                raise ValueError(f"{layer} has dtype {part.dtype}")
            index = torch.tensor(job.block_ids, device=cache.device)
            cache.index_copy_(dim, index, part.to(cache.device))
        if rank == 0:
            taken = str(len(job.block_ids) * self._block_size)
            kv_files.taken_path(self._folder, job.name).write_text(taken, encoding="utf-8")

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the blocks that have failed to load since the last call."""
        failed, self._failed_blocks = self._failed_blocks, set()
        return failed

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        """Write the queued KV blocks to disk, and return the requests whose blocks may be freed."""
        jobs = self._jobs().stores
        for job in jobs:
            try:
                self._store(job)
            except Exception as error:  # The caller that waits for the file will time out.
                log.warning("KV %s cannot be parked: %s", job.name, error)
        return {job.request_id for job in jobs} or None, None

    def _store(self, job: Job) -> None:
        rank = get_tensor_model_parallel_rank()
        parts = {}
        for layer, cache in self._caches.items():
            index = torch.tensor(job.block_ids, device=cache.device)
            parts[layer] = cache.index_select(self._block_dimension(cache), index).cpu().contiguous()
        path = kv_files.data_path(self._folder, job.name, rank)
        save_file(parts, path)
        num_bytes = sum(part.numel() * part.element_size() for part in parts.values())
        num_tokens = len(job.block_ids) * self._block_size
        note = Note(job.digest, num_tokens, num_bytes, job.weights, self._block_size, self._tp)
        kv_files.write_note(self._folder, job.name, rank, note)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing, because loads finish before the layers run."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        """Do nothing, because blocks are written after their request ends."""

    def wait_for_save(self) -> None:
        """Do nothing, because saves are synchronous."""
