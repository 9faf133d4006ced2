"""The worker side of weight sync on any device, a vLLM mixin for `--worker-extension-cls`.

vLLM receives the weight broadcast itself. This module lets a worker survive a broadcast that is aborted
because another engine died.

Methods are called through /collective_rpc, and return `{"error": why}` or `{}` instead of raising for an
aborted broadcast. After an exception, vLLM would leave the other workers' results unread and mistake them for
those of later calls.

A trained draft model is preserved while the engine sleeps. Sleep discards all weights, and weight sync restores
only the policy's. vLLM 0.32 and later can preserve parameters natively, but this works in every supported version.
"""

# pyright: reportMissingImports=false

import json
import threading
from datetime import timedelta
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor

from executor.engines.vllm_plugins.adapter import AdapterLoader
from executor.engines.vllm_plugins.bucket_loader import BucketLoader
from executor.engines.vllm_plugins.data_parallel import RankSeeds
from executor.engines.vllm_plugins.group_drafts import GroupDrafts
from executor.trainer.communicators import ABORT_KEY, Abortable, join_unless

_CONNECT_TIMEOUT: Final = timedelta(seconds=30)
_POLL_S: Final = 0.1
_DISTRIBUTED: Any = torch.distributed


def _own_tensors(draft: Any, policy: Any) -> list[Tensor]:
    """Return the speculative draft model's parameters and buffers, except those shared with the policy model."""
    shared = {each.data_ptr() for each in chain(policy.parameters(), policy.buffers())}
    return [each for each in chain(draft.parameters(), draft.buffers()) if each.data_ptr() not in shared]


class FrozenDraft:
    """A vLLM worker mixin that restores the speculative draft model's weights after sleep."""

    def libra_keep_draft(self: Any) -> dict[str, str]:
        """Back up the speculative draft model to host memory, so that it survives the engine's sleep.

        Call this once. It overrides the worker's `wake_up`, which vLLM looks up by name, to restore the
        backup.
        """
        if (draft := self.get_draft_model()) is None:
            return {}
        kept = [(each, each.detach().to("cpu", copy=True)) for each in _own_tensors(draft, self.get_model())]
        wake_up = self.wake_up

        def wake_with_draft(tags: list[str] | None = None) -> None:
            wake_up(tags)
            for tensor, copy in kept if tags is None or "weights" in tags else ():
                tensor.data.copy_(copy)

        self.wake_up = wake_with_draft
        return {}


class _AbortableGroup:
    """A wrapper around vLLM's weight sync communicator that lets a broadcast be aborted.

    After a failure, broadcasts do nothing, so vLLM finishes the update with garbage weights. This is safe
    because the engine is paused, and the driver resends the whole model.

    Args:
        store: A connection to the group's rendezvous store, where the trainer signals an abort.
    """

    def __init__(self, communicator: Any, store: Any) -> None:
        self._communicator, self._store = Abortable(communicator), store
        self._watcher: threading.Thread | None = None
        self._ended = threading.Event()
        self._error = ""

    def broadcast(self, tensor: Tensor, src: int, **settings: Any) -> None:
        if self._error:
            return
        if self._watcher is None:
            self._ended.clear()
            self._watcher = threading.Thread(target=self._watch, daemon=True, name="libra-abort")
            self._watcher.start()
        try:
            self._communicator.broadcast(tensor, src, **settings)
        except RuntimeError as error:
            self.destroy(str(error))

    def _watch(self) -> None:
        while not self._ended.wait(_POLL_S):
            if _is_aborted(self._store):
                self.destroy("the trainer aborted the transfer")
                return

    def end_transfer(self) -> str:
        """Stop watching for an abort, and return the transfer's error, or "" on success."""
        self._ended.set()
        if self._watcher is not None:
            self._watcher.join()
        self._watcher = None
        return self._error

    def destroy(self, why: str = "the group was closed") -> None:
        # Set the error first, because an aborted broadcast returns as if it had succeeded.
        self._error = self._error or why
        self._communicator.destroy()


def _is_aborted(store: Any) -> bool:
    try:
        return store.check([ABORT_KEY])
    except RuntimeError:  # The trainer has closed the group, or has died.
        return True


class WeightSyncExtension(BucketLoader, GroupDrafts, AdapterLoader, FrozenDraft, RankSeeds):
    """A vLLM worker extension whose weight sync methods are called through /collective_rpc."""

    _libra_membership: _AbortableGroup | None = None

    def libra_join_group(self: Any, init_info: str) -> dict[str, str]:
        """Leave the previous weight transfer group, and join a new one.

        `init_info` is JSON, as for /init_weight_transfer_engine.
        """
        info = json.loads(init_info)
        if self._libra_membership is not None:
            self._libra_membership.destroy()  # vLLM 0.26 would keep its buffers.

        def join() -> None:
            if self.device.type == "cuda":
                torch.cuda.set_device(self.device)  # Each thread has its own current device.
            self.init_weight_transfer_engine(info)

        try:
            address = info["master_address"], info["master_port"]
            store = _DISTRIBUTED.TCPStore(*address, is_master=False, timeout=_CONNECT_TIMEOUT)
            join_unless(lambda: _is_aborted(store), join)
            engine = self.weight_transfer_engine
            self._libra_membership = engine.model_update_group = _AbortableGroup(
                engine.model_update_group, store
            )
        except (OSError, RuntimeError) as error:
            return {"error": str(error)}
        return {}

    def libra_end_transfer(self: Any) -> dict[str, str]:
        """Finish a weight transfer, returning `{}` if all weights arrived or else `{"error": why}`."""
        error = self._libra_membership.end_transfer()
        return {"error": error} if error else {}
