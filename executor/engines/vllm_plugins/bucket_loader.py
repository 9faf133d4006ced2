"""The engine side of colocated weight sync, whose protocol `executor.trainer.colocation.bucket_sender` describes."""

# pyright: reportMissingImports=false

import json
import socket
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from executor.engines.vllm_plugins.device_index import device_index
from executor.engines.vllm_plugins.in_place import arriving_weights, loading_in_place
from executor.trainer.colocation.buffers import mapped


class BucketLoader:
    """A vLLM worker mixin that loads weights from a colocated trainer through a shared buffer.

    Methods are called through /collective_rpc, and return `{"error": why}` or `{}`.
    """

    _libra_handover: tuple[ExitStack, socket.socket, Tensor] | None = None

    def libra_open_handover(self: Any, handles: str) -> dict[str, str]:
        """Connect to the trainer rank on this worker's device, and map its weight buffer.

        `handles` is a JSON list with one buffer handle per worker.
        """
        self.libra_close_handover()
        handle = json.loads(handles)[device_index(self)]
        with ExitStack() as stack:
            try:
                trainer = stack.enter_context(socket.socket(socket.AF_UNIX))
                trainer.connect(f"\0{handle['socket']}")
                trainer.sendall(handle["token"].encode())
                buffer = stack.enter_context(mapped(handle, self.device))
            except OSError as error:
                return {"error": str(error)}
            self._libra_handover = stack.pop_all(), trainer, buffer
        return {}

    def libra_load_handover(self: Any, weights: str) -> dict[str, str]:
        """Load the weights as the trainer streams them, then close the connection.

        `weights` is the JSON description from `BucketSender.open`.
        """
        stack, trainer, buffer = self._libra_handover
        self._libra_handover, num_read = None, 0

        def refill() -> None:
            nonlocal num_read
            if num_read:
                if buffer.is_cuda:
                    torch.cuda.synchronize(buffer.device)  # The copies out of the buffer are asynchronous.
                trainer.sendall(b"r")
            if not trainer.recv(1):
                raise ConnectionError("the trainer ended the handover")
            num_read += 1

        with stack, trainer.dup() as ack_socket, loading_in_place(self.get_model()) as targets:
            self.reload_weights(
                weights_iterator=arriving_weights(json.loads(weights), buffer, refill, targets)
            )
            stack.close()  # Unmap first: the trainer frees the buffer after the last acknowledgement.
            ack_socket.sendall(b"r")
        return self.libra_empty_cache()

    def libra_close_handover(self: Any) -> dict[str, str]:
        """Cancel a weight transfer that was opened but not started, releasing its socket and buffer."""
        opened, self._libra_handover = self._libra_handover, None
        if opened is not None:
            opened[0].close()
        return {}

    def libra_empty_cache(self: Any) -> dict[str, str]:
        """Free torch's cached GPU memory after a weight load, to make room for the KV cache.

        The KV cache is mapped outside torch's allocator, so it cannot reuse that memory.
        """
        if self.device.type == "cuda":
            torch.cuda.empty_cache()
        return {}
