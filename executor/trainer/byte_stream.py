"""Streaming of tensors of any size as bytes, through a fixed-size buffer.

Each tensor starts at a multiple of 16 bytes and may span several fills of the buffer (buckets). The buffer
size must be a multiple of 16. vLLM's packed transfer uses this wire format from 0.35 on, as does the
colocated weight sync.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import torch
from torch import Tensor

ALIGNMENT: Final = 16
PIECES_PER_BUCKET: Final = 8
"""The number of pieces per bucket in a colocated weight sync. Each side holds up to three pieces, which keeps
the total within two buckets.
"""


def aligned(num_bytes: int) -> int:
    """Round a byte offset up to a multiple of `ALIGNMENT`."""
    return -(-num_bytes // ALIGNMENT) * ALIGNMENT


def pack(tensors: Iterable[Tensor], buffer: Tensor) -> Iterator[Tensor]:
    """Copy tensors into `buffer`, yielding the filled part whenever it is full and at the end."""
    used = 0
    for tensor in tensors:
        rest = tensor.detach().reshape(-1).view(torch.uint8)
        while len(rest):
            start = aligned(used)
            used = min(len(buffer), start + len(rest))
            buffer[start:used].copy_(rest[: used - start])
            rest = rest[used - start :]
            if aligned(used) == len(buffer):
                yield buffer[:used]
                used = 0
        del tensor, rest  # Free this tensor before the next one is gathered.
    if used:
        yield buffer[:used]


class ByteReader:
    """A reader of tensors from a byte stream. `refill` loads the stream's next bytes into `buffer`."""

    def __init__(self, buffer: Tensor, refill: Callable[[], None]) -> None:
        self.device = buffer.device
        self._buffer, self._refill, self._used = buffer, refill, len(buffer)

    def parts(self, num_bytes: int) -> Iterator[Tensor]:
        """Yield the next tensor's bytes as views of the buffer, each valid until the next is requested."""
        while num_bytes:
            start = aligned(self._used)
            if start == len(self._buffer):
                self._refill()
                start = 0
            self._used = min(len(self._buffer), start + num_bytes)
            num_bytes -= self._used - start
            yield self._buffer[start : self._used]

    def whole(self, like: Tensor) -> Tensor:
        """Return a copy of the next tensor, which has the shape and dtype of `like`."""
        tensor = torch.empty_like(like, device=self.device)
        rest = tensor.view(-1).view(torch.uint8)
        for part in self.parts(len(rest)):
            rest[: len(part)].copy_(part)
            rest = rest[len(part) :]
        return tensor


def unpack(
    weights: Iterable[tuple[str, str, Sequence[int]]], buffer: Tensor, refill: Callable[[], None]
) -> Iterator[tuple[str, Tensor]]:
    """Yield named tensors copied from a byte stream, given each one's name, dtype and shape.

    `refill` loads the stream's next bytes into `buffer`.
    """
    reader = ByteReader(buffer, refill)
    for name, dtype, shape in weights:
        yield name, reader.whole(torch.empty(shape, dtype=getattr(torch, dtype), device="meta"))
