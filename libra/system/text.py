"""Turns the bytes of a user's file into text. YAML and JSON parsers are given the bytes instead."""

import io
import json
from typing import IO, TextIO


def decoded_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, without its byte order mark."""
    return content.decode(json.detect_encoding(content), errors)


def text_stream(file: IO[bytes], errors: str, newline: str | None = None) -> TextIO:
    """Return a seekable binary file as text, which is decoded as by `decoded_text`."""
    encoding = json.detect_encoding(file.read(4))
    file.seek(0)
    return io.TextIOWrapper(file, encoding, errors, newline)
