"""Redaction of secrets from verl's config, which is stored in a run record that may be shared."""

import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from executor.system._secrets import KEY_NAME, REMOVED, SECRET_NAME, known_secrets

_COLUMN: Final = re.compile(r"data\.(prompt|reward_fn|image|video|audio)_key")
_FREE_FORM: Final = re.compile(r"(^|\.)(env|env_vars|\w*headers|reward_kwargs|ray_kwargs|sandbox_fusion)\.")
"""Config sections with user-defined keys, whose names do not reveal whether a value is secret."""
_SECRET_TEXT: Final = re.compile(
    r"://[^/\s]*@|://\S*\?|\b(sk-|hf_|gh[pos]_)[\w-]{16}|^(?=.*\d)[A-Za-z\d+=]{32,}$"
)


def without_secrets(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the config in which values that look like secrets are replaced by `REMOVED`."""
    known = known_secrets()
    return {key: _redacted(value, str(key), known) for key, value in config.items()}


def _redacted(value: Any, path: str, known: Collection[str]) -> Any:
    """Recursively redact possible secrets in the config value at `path`.

    Args:
        known: Secret values from the environment, which interpolation may have put under any key.
    """
    if isinstance(value, Mapping):
        return {key: _redacted(each, f"{path}.{key}", known) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_redacted(each, path, known) for each in value]
    if value is None or isinstance(value, bool):
        return value
    if any(map(SECRET_NAME.search, path.split("."))):
        return REMOVED
    if isinstance(value, int | float):
        return value
    text = str(value)
    # Under names with "key" or "token", only strings are secrets, because verl has many token limits.
    is_key = KEY_NAME.search(path.rpartition(".")[2]) and not _COLUMN.fullmatch(path)
    is_secret = is_key or _FREE_FORM.search(path) or _SECRET_TEXT.search(text)
    return REMOVED if is_secret or any(each in text for each in known) else text
