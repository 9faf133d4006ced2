"""Decodes users' text files, detecting the encoding. YAML and JSON parsers take the raw bytes instead."""

import io
import json
from typing import IO, TextIO


def decoded_text(content: bytes, errors: str = "strict") -> str:
    """Decode bytes as UTF-8, UTF-16 or UTF-32, whichever is detected, dropping any byte order mark."""
    return content.decode(json.detect_encoding(content), errors)


def text_stream(file: IO[bytes], errors: str, newline: str | None = None) -> TextIO:
    """Wrap a seekable binary file as a text stream, detecting whether it is UTF-8, UTF-16 or UTF-32."""
    encoding = json.detect_encoding(file.read(4))
    file.seek(0)
    return io.TextIOWrapper(file, encoding, errors, newline)
