"""A text stream that removes secrets, for a command's messages, which often go to a log."""

from collections.abc import Iterable
from typing import Any, TextIO

from libra.system.secrets.removing import without_secrets


class RedactedStream:
    """A wrapper of `stream` that removes secrets from each piece of text that is written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        """Write `text` without its secrets."""
        self._stream.write(without_secrets(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Write each of `lines` without its secrets."""
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
