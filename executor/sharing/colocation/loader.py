"""The engine side of in-memory weight snapshots, a mixin for vLLM's `--worker-extension-cls`."""

import json
from contextlib import ExitStack
from typing import Any

import torch

from executor.sharing.colocation._device_index import device_index
from executor.sharing.colocation.buffers import Entry, mapped


class SnapshotLoader:
    """A vLLM worker mixin that loads a colocated trainer's weight snapshot through /collective_rpc."""

    def libra_load_snapshot(self: Any, snapshot: str) -> dict[str, str]:
        """Load the weights shared by the trainer rank on this worker's device.

        Args:
            snapshot: JSON with the tensor `entries` and per-worker `handles`.

        Returns:
            `{}`, or `{"error": why}` with the model untouched if the buffer cannot be mapped.
        """
        given = json.loads(snapshot)
        entries = [Entry(*row) for row in given["entries"]]
        with ExitStack() as stack:
            try:
                buffer = stack.enter_context(mapped(given["handles"][device_index(self)], self.device))
            except OSError as error:
                return {"error": str(error)}
            self.reload_weights(weights_iterator=((entry.name, entry.view(buffer)) for entry in entries))
        if self.device.type == "cuda":
            torch.cuda.empty_cache()  # The KV cache is mapped next, outside torch's allocator.
        return {}
