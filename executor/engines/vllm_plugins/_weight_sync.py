"""The part of weight sync that runs in vLLM's workers on any device: a mixin named by `--worker-extension-cls`.

vLLM's own engine receives a broadcast. This module lets a worker survive one that is aborted because another engine
of the group died. No method raises for that, since vLLM would leave the other workers' answers unread and take them
for those of later calls. Each returns `{"error": why}` or `{}` through /collective_rpc.
"""

# pyright: reportMissingImports=false

import json
import threading
from datetime import timedelta
from typing import Any, Final

import torch
from torch import Tensor

from executor.engines.vllm_plugins._adapter import AdapterLoader
from executor.engines.vllm_plugins._frozen_draft import FrozenDraft
from executor.engines.vllm_plugins._group_drafts import GroupDrafts
from executor.engines.vllm_plugins._rank_seeds import RankSeeds
from executor.sharing.colocation._bucket_loader import BucketLoader
from executor.sharing.colocation.loader import SnapshotLoader
from executor.trainer._communicators import ABORT_KEY, Abortable, join_unless

_CONNECT_TIMEOUT: Final = timedelta(seconds=30)
_POLL_S: Final = 0.1
_DISTRIBUTED: Any = torch.distributed


class _Membership:
    """Stands in for the communicator of vLLM's transfer engine. store: a connection to the group's rendezvous.

    After a failure its broadcasts do nothing, so vLLM runs to the end of the update and loads arbitrary bytes. The
    engine is paused meanwhile, and the driver sends the whole model again.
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
        """Return why the weights are not whole, or ""."""
        self._ended.set()
        if self._watcher is not None:
            self._watcher.join()
        self._watcher = None
        return self._error

    def destroy(self, why: str = "the group was closed") -> None:
        self._error = (
            self._error or why
        )  # This comes first, since an aborted broadcast ends as if it had worked.
        self._communicator.destroy()


def _is_aborted(store: Any) -> bool:
    try:
        return store.check([ABORT_KEY])
    except RuntimeError:  # The trainer has closed the group, or has died.
        return True


class WeightSyncExtension(BucketLoader, SnapshotLoader, GroupDrafts, AdapterLoader, FrozenDraft, RankSeeds):
    """Its methods are called through /collective_rpc."""

    _libra_membership: _Membership | None = None

    def libra_join_group(self: Any, init_info: str) -> dict[str, str]:
        """Leave the previous group, and join one as /init_weight_transfer_engine does with this JSON."""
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
            self._libra_membership = engine.model_update_group = _Membership(engine.model_update_group, store)
        except (OSError, RuntimeError) as error:
            return {"error": str(error)}
        return {}

    def libra_end_transfer(self: Any) -> dict[str, str]:
        """Tell whether the last update received every bucket."""
        error = self._libra_membership.end_transfer()
        return {"error": error} if error else {}
