"""Finds secrets in the process environment and redacts them from text that users may share."""

import os
import re
from collections.abc import Iterable
from typing import Final

from libra.system.slurm.config import SECRET_NAME as _EXPORTED_NAME

REMOVED: Final = "<removed>"
SECRET_NAME: Final = re.compile(
    r"secret|passw|passphrase|credential|cookie|bearer|(^|[_-])(pwd|pass|auth|authorization|sig)($|[_-])",
    re.I,
)
KEY_NAME: Final = re.compile(r"(key|token)s?($|[_-]\d*$)", re.I)
_SHORTEST_SECRET: Final = 8
_SECRET_TEXT: Final = re.compile(
    r"(?<=://)[^/\s]+(?=@)|\b(sk-[\w-]{16,}|(hf|gh[pos])_[A-Za-z\d]{20,}|AKIA[A-Z\d]{16})"
)
"""Matches credentials in URLs and the API keys of well-known services."""


def known_secrets() -> list[str]:
    """Return the values of environment variables whose names suggest secrets, longest first."""
    values = {
        value
        for name, value in os.environ.items()
        if SECRET_NAME.search(name) or KEY_NAME.search(name) or _EXPORTED_NAME.fullmatch(name)
    }
    # Skip paths, because PWD and SSH_AUTH_SOCK also match the name patterns.
    secrets = [each for each in values if len(each) >= _SHORTEST_SECRET and not os.path.exists(each)]
    return sorted(secrets, key=len, reverse=True)


def without_secret_text(text: str, known: Iterable[str]) -> str:
    """Replace the `known` secrets, and anything that looks like a credential, with `REMOVED`."""
    for each in known:
        text = text.replace(each, REMOVED)
    return _SECRET_TEXT.sub(REMOVED, text)
