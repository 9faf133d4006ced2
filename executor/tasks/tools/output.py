"""A size-limited buffer for a program's output that keeps the start and the end.

The end is kept because a traceback states its error there.
"""


class CappedOutput:
    """An output buffer that keeps at most `limit_bytes`, half from the start and half from the end."""

    def __init__(self, limit_bytes: int) -> None:
        self._head_room = limit_bytes - limit_bytes // 2
        self._tail_room = limit_bytes // 2
        self._head = bytearray()
        self._tail = bytearray()
        self.num_bytes = 0

    def add(self, chunk: bytes) -> None:
        """Append the next chunk of output, dropping bytes from the middle if over the limit."""
        self.num_bytes += len(chunk)
        room = self._head_room - len(self._head)
        self._head += chunk[:room]
        self._tail += chunk[room:]
        surplus = len(self._tail) - self._tail_room
        if surplus > 0:
            del self._tail[:surplus]

    @property
    def truncated_bytes(self) -> int:
        """The number of bytes dropped from the middle of the output."""
        return self.num_bytes - len(self._head) - len(self._tail)

    def text(self) -> str:
        """Return the kept output, with a marker at any truncation and U+FFFD for invalid UTF-8."""
        if self.truncated_bytes == 0:
            return (self._head + self._tail).decode("utf-8", "replace")
        head = self._head.decode("utf-8", "replace")
        tail = self._tail.decode("utf-8", "replace")
        return f"{head}\n[... {self.truncated_bytes} bytes left out ...]\n{tail}"
